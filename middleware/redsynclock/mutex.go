package redsynclock

import (
	"context"
	"time"

	"github.com/go-redsync/redsync/v4"
	redsyncredis "github.com/go-redsync/redsync/v4/redis"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/middleware/lock"
)

// backend implements [lockcore.FairBackend] with redsync.
type backend struct {
	redsync *redsync.Redsync
	servers quorum
	names   names
	backoff lockcore.Backoff
}

var _ lockcore.FairBackend = (*backend)(nil)

func newBackend(clients []redis.UniversalClient, c config) *backend {
	b := &backend{names: names{c.prefix}, backoff: c.backoff}
	w := &warnings{observer: c.observer}
	var pools []redsyncredis.Pool
	for _, client := range clients {
		srv := newServer(client, c, w)
		srv.inQuorum = len(clients) > 1
		b.servers = append(b.servers, srv)
		pools = append(pools, goredis.NewPool(mutexClient{client, srv}))
	}
	b.redsync = redsync.New(pools...)
	return b
}

// mutex returns a new Mutex for each operation, because a Mutex is not safe for
// concurrent use. It does not use WithFailFast: an unlock could then overtake
// the acquire on a slow server, and leave the key behind.
func (b *backend) mutex(c lockcore.Claim) *redsync.Mutex {
	return b.redsync.NewMutex(b.names.mutex(c.Key),
		redsync.WithExpiry(c.TTL),
		redsync.WithValue(c.Token),
		redsync.WithGenValueFunc(func() (string, error) { return c.Token, nil }),
		redsync.WithTimeoutFactor(0.8), // the default allows a 1 s TTL only 50 ms
	)
}

func (b *backend) Acquire(ctx context.Context, c lockcore.Claim) (uint64, error) {
	a := &attempt{backend: b, claim: c}
	err := b.mutex(c).TryLockContext(context.WithValue(ctx, attemptKey{}, a))
	if err == nil {
		return a.fence, nil
	}
	if v := countVotes(err); v.taken > 0 && !b.servers.blockedBy(v.failed) {
		if a.reserved.Load() {
			return 0, lockcore.ErrReserved
		}
		return 0, lock.ErrBusy
	}
	return 0, err
}

func (b *backend) Wait(ctx context.Context, _ string, attempts int, last time.Time) {
	lockcore.Sleep(ctx, b.backoff.Delay(attempts)-time.Since(last))
}

func (b *backend) Extend(ctx context.Context, c lockcore.Claim) error {
	_, err := b.mutex(c).ExtendContext(ctx)
	if !b.servers.blockedBy(countVotes(err).taken) {
		return err
	}
	// redsync reports a missing key as taken, too.
	if holder, _ := b.Holder(ctx, c.Key); holder != "" && holder != c.Token {
		return lock.ErrStolen
	}
	return lock.ErrExpired
}

func (b *backend) Release(ctx context.Context, c lockcore.Claim) error {
	_, err := b.mutex(c).UnlockContext(ctx)
	switch v := countVotes(err); {
	case !b.servers.blockedBy(v.taken + v.expired):
		return err
	case v.taken > 0:
		return lock.ErrStolen
	default:
		return lock.ErrExpired
	}
}

func (b *backend) Err() error { return b.servers.err() }
