package join

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"

	"github.com/reqlock/reqlock/internal/runs"
	"github.com/reqlock/reqlock/internal/stores"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// A Sharer shares responses for [middleware.WithJoin]. Create it with [For]. Its methods are
// safe for concurrent use. They exist for the guard and the Locker, and applications do not
// call them.
type Sharer struct {
	config
	others runs.Link // link to other processes, or nil

	mu      sync.Mutex
	runs    map[string]*run      // joinable runs by their work
	mirrors map[string][]*mirror // mirrors by the name of their run, oldest first
}

var (
	_ middleware.Sharer = (*Sharer)(nil)
	_ runs.Receiver     = (*Sharer)(nil)
)

// For returns the Sharer for guards that use l. With a Locker from redislock.New, all processes
// with the same Redis and prefix share responses. With any other Locker, only the requests of
// this process do. Several guards can use one Sharer. The error lists every invalid argument.
func For(l lock.Locker, opts ...Option) (*Sharer, error) {
	c, err := newConfig(opts)
	if stores.IsNil(l) {
		err = errors.Join(stores.ErrNilLocker, err)
	}
	if err != nil {
		return nil, fmt.Errorf("join: For: %w", err)
	}
	return newSharer(l, c), nil
}

// New is like [For], but panics on invalid options. locks must be the guard's Locker. If locks
// is nil, only the requests of this process share responses.
func New(locks *redislock.Locker, opts ...Option) *Sharer {
	c, err := newConfig(opts)
	if err != nil {
		panic(fmt.Errorf("join: New: %w", err))
	}
	return newSharer(locks, c)
}

func newSharer(l lock.Locker, c config) *Sharer {
	s := &Sharer{config: c, runs: make(map[string]*run), mirrors: make(map[string][]*mirror)}
	if linked, ok := l.(runs.Linker); ok && !stores.IsNil(l) && linked.Runs() != nil {
		s.others = linked.Runs()
		s.others.AddReceiver(s)
	}
	return s
}

// Across implements [middleware.Sharer].
func (s *Sharer) Across() bool { return s.others != nil }

// Share implements [middleware.Sharer].
func (s *Sharer) Share(w http.ResponseWriter, r *http.Request, c middleware.Call) (led bool, err error) {
	v, leads := s.enter(r.Context(), c)
	defer v.close()
	if leads {
		return v.lead(w, r, c)
	}
	return false, v.follow(w, c)
}

// enter returns a viewer of the existing run, or the leader of a new run.
func (s *Sharer) enter(ctx context.Context, c middleware.Call) (v *viewer, leads bool) {
	for {
		r, isNew := s.find(ctx, c)
		if isNew {
			return r.leader(ctx), true
		}
		if v = r.follower(ctx); v != nil {
			return v, false
		}
		r.close() // The start of the response was discarded.
		r.left(nil)
		s.reportTooLarge(ctx)
	}
}

// find returns the existing run or a new one, and counts one more viewer.
func (s *Sharer) find(ctx context.Context, c middleware.Call) (r *run, isNew bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	r = s.runs[c.Work]
	if r == nil {
		isNew = true
		r = newRun(ctx, s, c)
		s.runs[c.Work] = r
	}
	r.count(1, nil)
	return r, isNew
}

// remove closes a run to new followers. The mutex is held.
func (s *Sharer) remove(r *run) {
	if s.runs[r.work] == r {
		delete(s.runs, r.work)
	}
}
