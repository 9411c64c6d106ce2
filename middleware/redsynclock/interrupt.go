package redsynclock

import (
	"context"
	"errors"
	"slices"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/lockcore"
)

// Holder returns the token that is on the most servers.
func (b *backend) Holder(ctx context.Context, key string) (holder string, err error) {
	tokens, err := b.get(ctx, b.names.mutex(key))
	counts := make(map[string]int)
	for _, token := range tokens {
		counts[token]++
		if counts[token] > counts[holder] {
			holder = token
		}
	}
	return holder, err
}

// Interrupt sets a marker that is named after the token, so that it cannot stop
// a later holder. The marker lasts for the rest of the current TTL, in which
// the holder must renew.
func (b *backend) Interrupt(ctx context.Context, key, token string) error {
	mutex, marker := b.names.mutex(key), b.names.interrupt(token)
	_, err := callAll(b.servers, func(srv *server) (any, error) {
		left, err := srv.do(ctx, mutex, redis.NewCmd(ctx, "pttl", mutex)).Int64()
		if err != nil || left <= 0 {
			return nil, err
		}
		return srv.do(ctx, marker, redis.NewCmd(ctx, "set", marker, "1", "px", left)).Result()
	})
	return err
}

func (b *backend) Interrupted(ctx context.Context, c lockcore.Claim) (bool, error) {
	markers, err := b.get(ctx, b.names.interrupt(c.Token))
	return len(markers) > 0, err
}

// get returns the values of a Redis key on the servers that have it.
func (b *backend) get(ctx context.Context, name string) ([]string, error) {
	values, err := callAll(b.servers, func(srv *server) (string, error) {
		value, err := srv.do(ctx, name, redis.NewCmd(ctx, "get", name)).Text()
		if errors.Is(err, redis.Nil) {
			return "", nil
		}
		return value, err
	})
	return slices.DeleteFunc(values, func(value string) bool { return value == "" }), err
}
