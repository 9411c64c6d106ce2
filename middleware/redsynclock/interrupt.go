package redsynclock

import (
	"context"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/lockcore"
)

// markerMargin is how long an interrupt marker outlasts the current TTL of its mutex. The holder
// reads the marker with a separate command, which can fail although the renewal has succeeded.
const markerMargin = time.Minute

// Interrupt sets a marker that is named after the token. The marker cannot stop a later holder,
// because each attempt has a new token.
func (b *backend) Interrupt(ctx context.Context, key, token string) error {
	mutex := b.names.mutex(key)
	marker := b.names.interrupt(token)
	_, err := callAll(b.servers, func(srv *server) (any, error) {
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

// tooSlowToReadMarker reports whether a second round trip like that of a renewal can time out. The
// renewal and the read of the marker share one timeout, which is shorter for a short TTL.
func (b *backend) tooSlowToReadMarker(c lockcore.Claim, roundTrip time.Duration) bool {
	return 2*roundTrip >= min(b.timeout, c.TTL/4)
}

// extendMarker restarts the lifetime of the claim's marker, if one exists. Patient renewals keep a
// lease for as long as Redis is slow, so no fixed lifetime would be long enough.
func (b *backend) extendMarker(c lockcore.Claim) {
	ctx, cancel := context.WithTimeout(withPatience(b.lifetime), c.TTL)
	defer cancel()

	marker := b.names.interrupt(c.Token)
	lifetime := c.TTL + markerMargin
	_, _ = callAll(b.servers, func(srv *server) (any, error) { // The next slow renewal tries again.
		return srv.do(ctx, marker, redis.NewCmd(ctx, "pexpire", marker, lifetime.Milliseconds())).Result()
	})
}
