package redisconn

import (
	"context"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/auth"
)

// boundCredentials limits the credentials providers to timeout, because a
// provider may call a slow token service.
func boundCredentials(o *redis.Options, timeout time.Duration) {
	if o.StreamingCredentialsProvider != nil {
		o.StreamingCredentialsProvider = boundedProvider{o.StreamingCredentialsProvider, timeout}
	}
	withContext, plain := o.CredentialsProviderContext, o.CredentialsProvider
	if withContext == nil && plain == nil {
		return
	}
	type login struct{ username, password string }
	o.CredentialsProviderContext = func(ctx context.Context) (string, string, error) {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		l, err := await(ctx, "credentials provider", func() (l login, err error) {
			if withContext != nil { // the same precedence as in go-redis
				l.username, l.password, err = withContext(ctx)
			} else {
				l.username, l.password = plain()
			}
			return l, err
		}, func(login) {})
		return l.username, l.password, err
	}
}

type boundedProvider struct {
	provider auth.StreamingCredentialsProvider
	timeout  time.Duration
}

func (p boundedProvider) Subscribe(listener auth.CredentialsListener) (auth.Credentials, auth.UnsubscribeFunc, error) {
	type subscription struct {
		credentials auth.Credentials
		unsubscribe auth.UnsubscribeFunc
	}
	ctx, cancel := context.WithTimeout(context.Background(), p.timeout)
	defer cancel()
	s, err := await(ctx, "credentials provider", func() (s subscription, err error) {
		s.credentials, s.unsubscribe, err = p.provider.Subscribe(listener)
		return s, err
	}, func(late subscription) {
		if late.unsubscribe != nil {
			_ = late.unsubscribe()
		}
	})
	return s.credentials, s.unsubscribe, err
}
