package lockcore_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/locktest"
)

func TestConformance(t *testing.T) {
	guardtest.ConformanceInBubbles(t, synctest.Test, func(t *testing.T) locktest.Fixture {
		s := &mapStore{rows: make(map[string]row)}
		l, peer := lockcore.New(s, quiet), lockcore.New(s, quiet)
		t.Cleanup(l.Close)
		t.Cleanup(peer.Close)
		return locktest.Fixture{
			Locker:    l,
			Peer:      peer,
			LocalWork: true,
			Lose:      s.lose,
			Break:     func() { s.silent.Store(true) },
			Heal:      func() { s.silent.Store(false) },
		}
	})
}

var quiet = lockcore.Config{Observer: func(context.Context, lock.Event) {}}

// A mapStore is a Backend in memory. Only the reply to an acquire takes time.
type mapStore struct {
	silent atomic.Bool
	fence  atomic.Uint64

	mu   sync.Mutex
	rows map[string]row
}

type row struct {
	token       string // empty if the key is free
	expires     time.Time
	interrupted bool
}

func (s *mapStore) update(ctx context.Context, key string, change func(*row) error) error {
	if s.silent.Load() {
		<-ctx.Done()
		return ctx.Err()
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	r := s.rows[key]
	if !time.Now().Before(r.expires) {
		r = row{}
	}
	err := change(&r)
	s.rows[key] = r
	return err
}

func (s *mapStore) lose(key string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.rows, key)
}

// updateHeld changes the row of c, or returns the cause of its loss.
func (s *mapStore) updateHeld(ctx context.Context, c lockcore.Claim, change func(*row)) error {
	return s.update(ctx, c.Key, func(r *row) error {
		switch r.token {
		case c.Token:
			change(r)
			return nil
		case "":
			return lock.ErrExpired
		}
		return lock.ErrStolen
	})
}

func (s *mapStore) Acquire(ctx context.Context, c lockcore.Claim) (fence uint64, err error) {
	err = s.update(ctx, c.Key, func(r *row) error {
		if r.token != "" {
			return lock.ErrBusy
		}
		*r, fence = row{token: c.Token, expires: time.Now().Add(c.TTL)}, s.fence.Add(1)
		return nil
	})
	time.Sleep(100 * time.Microsecond)
	return fence, err
}

func (*mapStore) Wait(ctx context.Context, _ string, _ int, last time.Time) {
	base.Sleep(ctx, 10*ms-time.Since(last))
}

func (s *mapStore) Extend(ctx context.Context, c lockcore.Claim) error {
	return s.updateHeld(ctx, c, func(r *row) { r.expires = time.Now().Add(c.TTL) })
}

func (s *mapStore) Release(ctx context.Context, c lockcore.Claim) error {
	return s.updateHeld(ctx, c, func(r *row) { *r = row{} })
}

func (s *mapStore) Holder(ctx context.Context, key string) (token string, err error) {
	err = s.update(ctx, key, func(r *row) error {
		token = r.token
		return nil
	})
	return token, err
}

func (s *mapStore) Interrupt(ctx context.Context, key, token string) error {
	return s.update(ctx, key, func(r *row) error {
		r.interrupted = r.interrupted || r.token == token
		return nil
	})
}

func (s *mapStore) Interrupted(ctx context.Context, c lockcore.Claim) (interrupted bool, err error) {
	err = s.updateHeld(ctx, c, func(r *row) { interrupted = r.interrupted })
	return interrupted, err
}

func (*mapStore) Err() error { return nil }
