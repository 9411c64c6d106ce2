package redsynclock

import (
	"context"
	_ "embed"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/lockcore"
)

var (
	//go:embed confirm.lua
	confirmSource string
	confirmHash   = redis.NewScript(confirmSource).Hash()

	//go:embed unreserve.lua
	unreserveSource string
)

// An attempt adds confirm.lua to the round trip of redsync's SET NX. It travels
// in the context, because redsync passes nothing else to its client.
type attempt struct {
	backend *backend
	claim   lockcore.Claim

	fence    uint64      // the result of a successful attempt; 0 on a quorum
	reserved atomic.Bool // whether a server has reserved the key for the claim
}

type attemptKey struct{}

// send reports whether the claim holds the named mutex on srv. The reply to SET NX
// cannot decide that: a command whose reply was lost is repeated, and the
// repetition fails because the first command succeeded.
func (a *attempt) send(ctx context.Context, srv *server, name string, set *redis.BoolCmd) (bool, error) {
	b, c := a.backend, a.claim
	fenced := len(b.servers) == 1 // independent masters have no common counter
	keys := append(make([]string, 0, 3), name, b.names.reservation(c.Key))
	if fenced {
		keys = append(keys, b.names.fence(c.Key))
	}
	args := []any{c.Token, (c.TTL + time.Minute).Milliseconds()} // the minute covers a server clock that is set back
	if c.Ticket != 0 {
		args = append(args, int64(c.Ticket), b.backoff.ReservationTTL(c).Milliseconds(), lockcore.ReservationPause.Milliseconds())
	}

	confirm := scriptCmd(ctx, "evalsha", confirmHash, keys, args...)
	err := srv.send(ctx, name, set, confirm)
	if hasCode(err, "NOSCRIPT") {
		confirm = scriptCmd(ctx, "eval", confirmSource, keys, args...)
		err = srv.send(ctx, name, confirm)
	}
	if !fenced && hasCode(err, "NOPERM") && set.Err() == nil {
		return set.Val(), nil // a quorum needs no access to keys other than the mutex
	}
	if err != nil {
		return false, err
	}
	reply, err := confirm.Int64()
	if reply < 0 {
		a.reserved.Store(true)
	} else if fenced {
		a.fence = uint64(reply)
	}
	return reply > 0, err
}

func (b *backend) Unreserve(ctx context.Context, key string, ticket lockcore.Ticket) error {
	name := b.names.reservation(key)
	_, err := callAll(b.servers, func(srv *server) (any, error) {
		return srv.do(ctx, name, scriptCmd(ctx, "eval", unreserveSource, []string{name}, int64(ticket))).Result()
	})
	return err
}
