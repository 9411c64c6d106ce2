package redsynclock

import (
	"context"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/lockcore"
)

// markerMargin is how long an interrupt marker outlasts the current TTL of its mutex. The holder
// reads the marker with a separate command, which can fail although the renewal has succeeded.
// Holders do not extend their markers, because on a slow server those commands delay the renewals.
const markerMargin = 10 * time.Minute

// Interrupt sets a marker that is named after the token. The marker cannot stop a later holder,
// because each attempt has a new token.
func (b *backend) Interrupt(ctx context.Context, key, token string) error {
	mutex := b.names.mutex(key)
	marker := b.names.interrupt(token)
	_, err := b.servers.callAll(func(srv *server) (any, error) {
		left, err := srv.do(ctx, mutex, redis.NewCmd(ctx, "pttl", mutex)).Int64()
		if err != nil || left <= 0 {
			return nil, err
		}
		return srv.do(ctx, marker, redis.NewCmd(ctx, "set", marker, "1", "px", left+markerMargin.Milliseconds())).Result()
	})
	return err
}

func (b *backend) Interrupted(ctx context.Context, c lockcore.Claim) (bool, error) {
	markers, err := b.get(ctx, b.names.interrupt(c.Token))
	return len(markers) > 0, err
}
