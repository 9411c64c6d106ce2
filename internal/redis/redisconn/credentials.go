package redisconn

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/auth"

	"github.com/reqlock/reqlock/internal/base/lag"
)

// providerTimeouts is the number of timeouts after which a provider's context is cancelled.
const providerTimeouts = 20

// credentials limits how long a new connection waits for the credentials provider, which
// may call a slow token service.
//
// A call of the provider continues after its connection has given up. Otherwise a provider
// that needs more than the timeout could never succeed. While the provider stays slow, each
// connection uses the result of the previous call.
type credentials struct {
	lifetime context.Context // ends running calls
	timeout  time.Duration
	slow     atomic.Pointer[login] // result of the latest call, if that call succeeded slowly
}

type login struct {
	username, password string
	err                error
}

// bound replaces the providers in o.
func (c *credentials) bound(o *redis.Options) {
	if o.StreamingCredentialsProvider != nil {
		o.StreamingCredentialsProvider = boundedProvider{o.StreamingCredentialsProvider, c.timeout}
	}

	withContext := o.CredentialsProviderContext
	plain := o.CredentialsProvider
	if withContext == nil && plain == nil {
		return
	}
	o.CredentialsProviderContext = func(ctx context.Context) (string, string, error) {
		l := c.get(ctx, func(ctx context.Context) (l login) {
			if withContext != nil { // the same precedence as in go-redis
				l.username, l.password, l.err = withContext(ctx)
			} else {
				l.username, l.password = plain()
			}
			return l
		})
		return l.username, l.password, l.err
	}
}

// get calls provider and waits for a limited time. If that wait ends and the previous call
// succeeded slowly, get returns the result of that call.
func (c *credentials) get(ctx context.Context, provider func(context.Context) login) login {
	wait := c.timeout
	previous := c.slow.Load()
	if previous != nil {
		wait /= 10 // enough for a provider that has cached its token by now
	}
	ctx, cancel := lag.WithTimeout(ctx, wait)
	defer cancel()

	l, err := await(ctx, "credentials provider", func() (login, error) { return c.call(ctx, provider), nil }, func(login) {})
	switch {
	case err == nil:
		return l
	case previous != nil && ctx.Err() != nil:
		return *previous
	default:
		return login{err: err}
	}
}

// call runs the provider with the values of ctx, but without its deadline.
func (c *credentials) call(ctx context.Context, provider func(context.Context) login) login {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), providerTimeouts*c.timeout)
	defer cancel()
	defer context.AfterFunc(c.lifetime, cancel)()

	start := time.Now()
	l := provider(ctx)
	if l.err == nil && time.Since(start) > c.timeout/2 {
		c.slow.Store(&l)
	} else {
		c.slow.Store(nil)
	}
	return l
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
	ctx, cancel := lag.WithTimeout(context.Background(), p.timeout)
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
