package locktest_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/locktest"
)

// A toy is a simple Locker whose backend is a map. It follows the contract of package lock,
// except for one optional, named fault.
type toy struct {
	lifetime context.Context
	fault    string
	backend  *backend

	mu     sync.Mutex
	queues map[string][]*caller // the first caller of a queue holds or polls the key

	tried context.Context // the context of the previous try; only faults use it
	count atomic.Uint64
}

type caller struct{ ready chan error }

func newToys(lifetime context.Context, fault string) locktest.Fixture {
	b := &backend{
		fault:   fault,
		records: make(map[string]*record),
		fences:  make(map[string]uint64),
		waiting: make(map[string][]*toyLease),
		marked:  make(map[string]bool),
		ended:   make(map[string]*toyLease),
	}

	l := &toy{lifetime: lifetime, fault: fault, backend: b, queues: make(map[string][]*caller)}
	p := &toy{lifetime: lifetime, fault: fault, backend: b, queues: make(map[string][]*caller)}
	if fault == "processes do not share the backend" {
		p.backend = newToys(lifetime, "").Locker.(*toy).backend
	}

	return locktest.Fixture{
		Locker: l, Peer: p,
		LocalWork: fault == workIsLocal,
		Lose:      b.lose,
		Break:     func() { b.setDown(true) },
		Heal:      func() { b.setDown(false) },
	}
}

func (l *toy) has(fault string) bool { return l.fault == fault }

func (l *toy) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	if err := o.Check(); err != nil && !l.has("options are not checked") {
		return nil, err
	}
	if key == "" && !l.has("an empty key is accepted") {
		return nil, errors.New("toy: empty key")
	}

	if l.has("a try uses the context of the previous try") && o.Wait == 0 {
		l.mu.Lock()
		ctx, l.tried = cmp.Or(l.tried, ctx), ctx
		l.mu.Unlock()
	}
	if ctx.Err() != nil {
		switch l.fault {
		case "a done context gives ErrBusy":
			return nil, &lock.BusyError{Err: lock.ErrBusy, Ahead: 1}
		case "the cause of the context is dropped":
			return nil, ctx.Err()
		}
		return nil, context.Cause(ctx)
	}

	if l.has(poolGrows) && l.count.Add(1) <= 100 {
		go func() { <-l.lifetime.Done() }() // serves a new connection
	}

	o = o.WithDefaults()
	s := &toyLease{toy: l, name: key, ttl: max(o.TTL, time.Millisecond), stop: make(chan struct{}), stopped: make(chan struct{}), done: make(chan struct{})}
	switch l.fault {
	case "one lock for all keys":
		key = "key"
	case "keys are cut to 16 bits":
		key = fmt.Sprint(crc32.ChecksumIEEE([]byte(key)) % (1 << 16))
	case "keys are made valid UTF-8":
		key = strings.ToValidUTF8(key, "\ufffd")
	case "a try waits":
		o.Wait = max(o.Wait, 5*time.Second)
	case "a wait is capped by the TTL":
		o.Wait = min(o.Wait, o.TTL)
	case "a wait takes too long":
		o.Wait *= 20
	}
	s.key = key

	if err := l.acquire(ctx, key, s, o); err != nil {
		return nil, err
	}

	switch l.fault {
	case "there are no fences":
		s.fence = 0
	case "fences are counted in the process":
		s.fence = l.count.Add(1)
	}
	return s.start(ctx), nil
}

// acquire waits for the key and acquires it.
func (l *toy) acquire(ctx context.Context, key string, s *toyLease, o lock.Options) (err error) {
	deadline := time.Now().Add(o.Wait)
	if err := l.backend.enqueue(key, s, o); err != nil {
		return err
	}
	defer func() {
		if err != nil {
			l.backend.abandon(key, s)
		}
	}()

	if !l.has("a held key is granted again") && !(l.has("a try overtakes") && o.Wait == 0) {
		if s.caller, err = l.enter(ctx, key, o); err != nil {
			return err
		}
	}
	return l.contend(ctx, key, s, deadline)
}

// enter waits until the caller is first in this process's queue.
func (l *toy) enter(ctx context.Context, key string, o lock.Options) (*caller, error) {
	c := &caller{ready: make(chan error, 1)}

	l.mu.Lock()
	queue := l.queues[key]
	ahead := len(queue)
	switch {
	case ahead > 0 && o.Wait == 0:
		l.mu.Unlock()
		if err := l.backend.ping(); err != nil && !l.has("an outage gives ErrBusy") {
			return nil, err // The callers ahead may not have noticed the outage yet.
		}
		return nil, &lock.BusyError{Err: lock.ErrBusy, Ahead: ahead}
	case ahead > o.MaxQueue && !l.has("MaxQueue is ignored"):
		l.mu.Unlock()
		return nil, &lock.BusyError{Err: lock.ErrQueueFull, Ahead: ahead}
	}

	l.queues[key] = append(queue, c)
	l.mu.Unlock()
	if ahead == 0 {
		return c, nil
	}

	timer := time.NewTimer(o.Wait)
	defer timer.Stop()
	select {
	case err := <-c.ready:
		if err != nil {
			return nil, err
		}
		if l.has("a waiter cancelled during the hand-off stays first") {
			time.Sleep(100 * time.Microsecond) // widens the race
		}
		if ctx.Err() == nil {
			return c, nil
		}
	case <-timer.C:
	case <-ctx.Done():
	}

	switch {
	case l.has("a cancelled waiter stays in the queue"):
	case l.has("a waiter cancelled during the hand-off stays first") && l.first(key) == c:
	default:
		l.leave(key, c)
	}
	if ctx.Err() == nil || l.has("a cancelled waiter gets ErrBusy") {
		return nil, &lock.BusyError{Err: lock.ErrBusy, Ahead: ahead}
	}
	return nil, context.Cause(ctx)
}

// leave removes c from its queue. If c was first, leave wakes the next caller.
func (l *toy) leave(key string, c *caller) {
	l.mu.Lock()
	defer l.mu.Unlock()

	queue := l.queues[key]
	i := slices.Index(queue, c)
	if l.has("each release wakes a waiter") && i < 0 {
		i = 0
	}
	if i < 0 || len(queue) == 0 {
		return
	}

	queue = slices.Delete(queue, i, i+1)
	if last := len(queue) - 1; i == 0 && last >= 0 {
		if l.has("the newest waiter is served first") {
			queue[0], queue[last] = queue[last], queue[0]
		}
		queue[0].ready <- nil
	}
	l.queues[key] = queue
}

// fail ends the wait of all callers behind c with err.
func (l *toy) fail(key string, c *caller, err error) {
	if c == nil || l.has("only the first waiter gets a failure") {
		l.leave(key, c)
		return
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	for _, w := range l.queues[key] {
		if w != c {
			w.ready <- err
		}
	}
	delete(l.queues, key)
}

// contend polls the backend until the key is free.
func (l *toy) contend(ctx context.Context, key string, s *toyLease, deadline time.Time) error {
	for {
		err := l.backend.acquire(key, s)
		cancelled := ctx.Err() != nil && !l.has("polling ignores the context")
		switch {
		case err == nil && !cancelled:
			return nil
		case err == nil && !l.has("a cancelled acquire stays held"):
			_ = l.backend.release(key, s)
		case errors.Is(err, lock.ErrUnavailable) && !cancelled && !l.has("an outage gives ErrBusy") && !l.has("a call waits until an outage ends"):
			l.fail(key, s.caller, err)
			return err
		}

		if cancelled {
			l.leave(key, s.caller)
			return context.Cause(ctx)
		}
		if !time.Now().Before(deadline) {
			l.leave(key, s.caller)
			return &lock.BusyError{Err: lock.ErrBusy, Ahead: 1}
		}
		time.Sleep(min(time.Millisecond, time.Until(deadline)))
	}
}

func (l *toy) Interrupt(_ context.Context, key string) (bool, error) {
	if key == "" {
		return false, errors.New("toy: the key is empty")
	}

	switch l.fault {
	case "an interrupt never arrives":
		return true, nil
	case "an interrupt frees the key":
		l.backend.lose(key)
		return true, nil
	case "an interrupt stays in its process":
		if l.first(key) == nil {
			return false, nil
		}
	case "an interrupt ends the waits":
		l.mu.Lock()
		for _, w := range l.queues[key][1:] {
			w.ready <- lock.ErrInterrupted
		}
		l.queues[key] = l.queues[key][:1]
		l.mu.Unlock()
	}

	held, err := l.backend.interrupt(key)
	return held || err == nil && l.has("an interrupt of a free key returns true"), err
}

func (l *toy) first(key string) *caller {
	l.mu.Lock()
	defer l.mu.Unlock()
	if queue := l.queues[key]; len(queue) > 0 {
		return queue[0]
	}
	return nil
}

type toyLease struct {
	toy    *toy
	caller *caller
	name   string // as given to Acquire
	key    string // as stored in the backend
	ttl    time.Duration
	intent intent
	fence  uint64
	ctx    context.Context
	cancel context.CancelCauseFunc

	stop, stopped chan struct{} // signals to and from the renewal
	releasing     atomic.Bool
	done          chan struct{} // closed by the first Release; a sync.Once would stop the fake clock
	lost          error         // written by the renewal
	released      error
}

func (s *toyLease) Key() string              { return s.name }
func (s *toyLease) Fence() uint64            { return s.fence }
func (s *toyLease) Context() context.Context { return s.ctx }

func (s *toyLease) start(ctx context.Context) lock.Lease {
	if s.toy.has("the lease context has no parent") {
		ctx = context.Background()
	}
	inner, cancel := context.WithCancelCause(ctx)
	s.ctx, s.cancel = lock.NewContext(inner, s), cancel

	switch {
	case s.toy.has("the lease is not in its context"):
		s.ctx = inner
	case s.toy.has("release does not end the context"):
		s.cancel = func(err error) {
			if !errors.Is(err, lock.ErrReleased) {
				cancel(err)
			}
		}
	case s.toy.has("cancelling the parent releases the key"):
		context.AfterFunc(ctx, func() { _ = s.toy.backend.release(s.key, s); s.toy.leave(s.key, s.caller) })
	}

	go s.renew()
	return s
}

func (s *toyLease) renew() {
	defer close(s.stopped)
	ticker := time.NewTicker(s.ttl / 3)
	defer ticker.Stop()
	valid := time.Now().Add(s.ttl)

	for {
		select {
		case <-s.stop:
			return
		case <-ticker.C:
		}

		sent := time.Now()
		interrupted, err := s.toy.backend.extend(s.key, s)
		if interrupted {
			s.cancel(lock.ErrInterrupted)
		}

		switch {
		case s.toy.has("renewal is not stopped"):
		case err == nil:
			valid = sent.Add(s.ttl)
		case errors.Is(err, lock.ErrLost):
			s.end(err)
			return
		case time.Now().After(valid) && !s.toy.has("a lease outlives an outage"):
			s.end(lock.ErrExpired)
			return
		}
	}
}

func (s *toyLease) end(err error) {
	s.lost = err
	s.cancel(err)
	if !s.toy.has("a lost lease blocks the local queue") {
		s.toy.leave(s.key, s.caller)
	}
}

func (s *toyLease) Release(ctx context.Context) error {
	if s.toy.has("release fails with a done context") && ctx.Err() != nil {
		return ctx.Err()
	}
	if s.toy.has("each release wakes a waiter") {
		s.toy.leave(s.key, s.caller)
	}

	again := s.releasing.Swap(true)
	if !again {
		s.release()
		close(s.done)
	}
	<-s.done

	if again && s.toy.has("a second release frees the next holder's key") {
		s.toy.backend.lose(s.key)
		s.toy.leave(s.key, s.toy.first(s.key))
	}
	return s.released
}

func (s *toyLease) release() {
	if s.toy.has("renewal is not stopped") {
		s.cancel(lock.ErrReleased)
		s.released = s.toy.backend.release(s.key, s)
		s.toy.leave(s.key, s.caller)
		return
	}

	close(s.stop)
	<-s.stopped
	s.cancel(lock.ErrReleased)

	if s.released = s.lost; s.lost == nil {
		s.released = s.toy.backend.release(s.key, s)
	}
	if errors.Is(s.released, lock.ErrUnavailable) && !s.toy.has("a failed release is not retried") {
		go func() {
			for errors.Is(s.toy.backend.release(s.key, s), lock.ErrUnavailable) {
				time.Sleep(time.Millisecond)
			}
		}()
	}

	switch {
	case s.toy.has("release of a lost lease returns nil"):
		s.released = nil
	case s.toy.has("ErrStolen becomes ErrExpired") && errors.Is(s.released, lock.ErrStolen):
		s.released = lock.ErrExpired
	case s.toy.has("ErrExpired becomes ErrStolen") && errors.Is(s.released, lock.ErrExpired):
		s.released = lock.ErrStolen
	}
	s.toy.leave(s.key, s.caller)
}
