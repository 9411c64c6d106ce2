// Package renew decides when leases are renewed and when they are lost.
//
// One goroutine schedules all leases of a Locker, and a few more send the renewals in
// batches. A lease expires by the monotonic clock, even if its renewal is still in flight.
//
// A renewal that has no reply after its timeout is repeated. The first renewal continues until
// the lease ends, and its reply still counts.
package renew

import (
	"container/heap"
	"context"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock/internal/async"
	"github.com/reqlock/reqlock/middleware/redislock/internal/node"
	"github.com/reqlock/reqlock/middleware/redislock/internal/wire"
)

var (
	errClosed  = fmt.Errorf("%w: the Locker was closed", lock.ErrExpired)
	errMissing = fmt.Errorf("%w early: Redis no longer has the lock; it restarted without its data, or the lock was evicted or deleted", lock.ErrExpired)
)

// Config connects a Scheduler to the lock protocol.
type Config[L Lease] struct {
	// Locate returns the server of a lease. Leases with the same server, which may be nil,
	// share batches. Locate runs under the scheduler's mutex and must not block.
	Locate func(L) *node.Server
	// Extend renews a batch in one round trip and returns the status of each lease. The
	// times are those of [node.Server.Renew].
	Extend func(srv *node.Server, batch []L, timeout time.Duration, until time.Time) []Status
	// OnLost receives the leases, possibly none, that the scheduler has just given up.
	OnLost func([]L)
	// Timeout is the longest timeout that Extend receives.
	Timeout time.Duration
}

// A Scheduler keeps leases alive. Its methods can be called concurrently.
type Scheduler[L Lease] struct {
	config  Config[L]
	wake    chan struct{}
	running sync.WaitGroup

	mu       sync.Mutex
	leases   leaseHeap[L]               // all leases, by Due
	queues   map[*node.Server]*queue[L] // servers with pending renewals
	nextWake time.Time
	closed   bool
}

// A queue holds the due leases of one server, the most urgent first.
type queue[L Lease] struct {
	leaseHeap[L]
	senders int
}

// New starts a Scheduler.
func New[L Lease](config Config[L]) *Scheduler[L] {
	s := &Scheduler[L]{config: config, wake: make(chan struct{}, 1), queues: make(map[*node.Server]*queue[L])}
	s.leases.key = byDue
	s.running.Go(s.run)
	return s
}

// Add schedules a lease. After Close, it marks the lease as lost and returns false.
func (s *Scheduler[L]) Add(lease L) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		lease.state().Lost = errClosed
		return false
	}
	heap.Push(&s.leases, lease)
	s.wakeBy(lease.state().Due)
	return true
}

// Remove stops renewing a lease and waits for a renewal that is within its timeout. If the
// lease has been lost, Remove returns the reason.
func (s *Scheduler[L]) Remove(lease L) error {
	st := lease.state()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unschedule(st)
	if sending := st.sending; sending != nil {
		s.mu.Unlock()
		<-sending
		s.mu.Lock()
	}
	if st.Lost == nil && !time.Now().Before(st.Until) {
		st.Lost = lock.ErrExpired
	}
	return st.Lost
}

// Ended returns the cause of a loss, lock.ErrReleased after Remove, or nil while the lease is held.
func (s *Scheduler[L]) Ended(lease L) error {
	st := lease.state()
	s.mu.Lock()
	defer s.mu.Unlock()
	if st.Lost == nil && !st.scheduled() {
		return lock.ErrReleased
	}
	return st.Lost
}

// Interrupt cancels the holder's context. It returns false if the lease is not held.
func (s *Scheduler[L]) Interrupt(lease L) bool {
	st := lease.state()
	s.mu.Lock()
	defer s.mu.Unlock()
	if st.scheduled() {
		st.Cancel(lock.ErrInterrupted)
	}
	return st.scheduled()
}

// RenewNow makes the matching leases due. match runs under the scheduler's mutex.
func (s *Scheduler[L]) RenewNow(match func(L) bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	for _, lease := range s.leases.items {
		if st := lease.state(); !st.pending() && match(lease) {
			st.Due = now
		}
	}
	heap.Init(&s.leases)
	s.wakeBy(now)
}

// Close gives up all leases and waits for the scheduler's goroutines.
func (s *Scheduler[L]) Close() {
	s.mu.Lock()
	s.closed = true
	s.mu.Unlock()
	base.TrySend(s.wake, struct{}{})
	s.running.Wait()
}

func (s *Scheduler[L]) run() {
	for {
		lost, idle, closed := s.dispatch(time.Now())
		s.config.OnLost(lost)
		if closed {
			return
		}
		base.SleepOrWake(context.Background(), idle, s.wake)
	}
}

// dispatch starts the renewals that are due. It returns the expired leases and the
// time until the next lease is due.
func (s *Scheduler[L]) dispatch(now time.Time) (lost []L, idle time.Duration, closed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	// Keep the planned time even if its lease is gone. Otherwise each short lease would
	// wake the scheduler again.
	idle = s.nextWake.Sub(now)
	if idle <= 0 {
		idle = math.MaxInt64
	}

	var servers []*node.Server // servers with newly queued leases
	for s.leases.Len() > 0 {
		lease := s.leases.items[0]
		st := lease.state()
		if s.closed || !now.Before(st.Until) {
			st.Lost = lock.ErrExpired
			if s.closed {
				st.Lost = errClosed
			}
			s.unschedule(st)
			lost = append(lost, lease)
			continue
		}

		// A lease that is almost due joins the round trip of one that is due.
		wait := st.Due.Sub(now)
		joins := len(servers) > 0 && wait < st.TTL/100
		if st.pending() || (wait > 0 && !joins) {
			idle = wait
			break
		}

		srv := s.config.Locate(lease)
		if s.queues[srv] == nil {
			s.queues[srv] = &queue[L]{leaseHeap: leaseHeap[L]{key: byExpiry}}
		}
		st.queue = s.queues[srv]
		heap.Push(st.queue, lease)
		if !slices.Contains(servers, srv) {
			servers = append(servers, srv)
		}
		s.reschedule(st, st.Until)
	}

	// New senders start even if others are running, because those may be stuck.
	for _, srv := range servers {
		q := s.queues[srv]
		for n := q.Len(); n > 0 && q.senders < node.RenewalConns; n -= wire.MaxBatch {
			q.senders++
			s.running.Go(func() { s.send(srv) })
		}
	}

	s.nextWake = now.Add(idle)
	return lost, idle, s.closed
}

// A renewal is one round trip.
type renewal[L Lease] struct {
	batch   []L
	sent    time.Time
	maxWait time.Duration // the time until the next attempt, even if the process lags
	until   time.Time     // the latest end of the leases
}

// send renews the queued leases of a server until none is left.
func (s *Scheduler[L]) send(srv *node.Server) {
	for r := s.nextRenewal(srv); len(r.batch) > 0; r = s.nextRenewal(srv) {
		s.renew(srv, r)
	}
}

// renew sends one batch of renewals and applies the results. It returns after the reply or the
// timeout.
func (s *Scheduler[L]) renew(srv *node.Server, r renewal[L]) {
	timeout := min(s.config.Timeout, r.maxWait)
	limit, stop := context.WithTimeout(context.Background(), r.maxWait)
	defer stop()
	wait, cancel := lag.WithTimeout(limit, timeout)
	defer cancel()

	replies := make(chan []Status, 1)
	s.running.Go(func() { replies <- s.config.Extend(srv, r.batch, timeout, r.until) })
	select {
	case statuses := <-replies:
		s.finishAll(r, statuses, s.finishRenewal)
	case <-wait.Done():
		s.finishAll(r, make([]Status, len(r.batch)), s.finishRenewal) // all are Unknown
		s.running.Go(func() { s.finishAll(r, <-replies, s.applyLateReply) })
	}
}

func (s *Scheduler[L]) finishAll(r renewal[L], statuses []Status, finish func(*State, time.Time, Status) (lost bool)) {
	var lost []L
	for i, status := range statuses {
		if finish(r.batch[i].state(), r.sent, status) {
			lost = append(lost, r.batch[i])
		}
	}
	s.config.OnLost(lost)
}

// nextRenewal takes leases from a server's queue. If there are none, the sender must end.
func (s *Scheduler[L]) nextRenewal(srv *node.Server) (r renewal[L]) {
	s.mu.Lock()
	defer s.mu.Unlock()

	q := s.queues[srv]
	for q.Len() > 0 && len(r.batch) < wire.MaxBatch {
		lease := heap.Pop(q).(L)
		if st := lease.state(); st.scheduled() {
			st.sending = make(chan struct{})
			r.batch = append(r.batch, lease)
			r.until = st.Until
		}
	}
	if len(r.batch) > 0 {
		r.sent = time.Now()
		r.maxWait = r.batch[0].state().maxRenewalWait()
		return r
	}

	q.senders--
	if q.senders == 0 {
		delete(s.queues, srv)
	}
	return r
}

// finishRenewal applies the result that a renewal has within its timeout. It reports whether
// the caller must pass the lease to OnLost.
func (s *Scheduler[L]) finishRenewal(st *State, sent time.Time, status Status) (lost bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	close(st.sending)
	st.sending = nil
	return s.apply(st, sent, status)
}

// applyLateReply is like finishRenewal for a result that has arrived after the timeout.
func (s *Scheduler[L]) applyLateReply(st *State, sent time.Time, status Status) (lost bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !st.scheduled() || status == Unknown {
		return false
	}
	superseded := !lockcore.ValidUntil(sent, st.TTL).After(st.Until)
	return !superseded && s.apply(st, sent, status)
}

// The following methods must be called with s.mu held.

// updateValidity extends the lease or marks it as lost. It never revives a lost or expired lease.
func (st *State) updateValidity(sent time.Time, status Status) {
	if st.Lost != nil {
		return
	}

	switch {
	case !time.Now().Before(st.Until):
		st.Lost = lock.ErrExpired
	case status == Taken:
		st.Lost = lock.ErrStolen
	case status == Missing:
		st.Lost = errMissing
	case status != Unknown:
		st.Until = lockcore.ValidUntil(sent, st.TTL)
		if st.readyIndex != 0 {
			heap.Fix(st.queue, st.readyIndex-1)
		}
	}
}

// apply records the result of a renewal, and schedules the next one.
func (s *Scheduler[L]) apply(st *State, sent time.Time, status Status) (lost bool) {
	st.updateValidity(sent, status)

	switch {
	case !st.scheduled(): // Remove or dispatch has taken the lease in the meantime
		return false
	case st.Lost != nil:
		s.unschedule(st)
		return true
	case st.pending(): // a further renewal has begun
		s.reschedule(st, st.Until)
	case status == Unknown: // retry until the lease expires; only a quick failure needs a pause
		s.reschedule(st, sent.Add(base.Jitter(min(st.TTL/10, async.MaxBackoff))))
	default:
		s.reschedule(st, st.NextRenewal(sent))
	}

	if status == Interrupted {
		st.Cancel(lock.ErrInterrupted) // under the mutex, so that a release cannot set its cause first
	}
	s.wakeBy(st.Due)
	return false
}

func (s *Scheduler[L]) unschedule(st *State) {
	if st.scheduled() {
		heap.Remove(&s.leases, st.dueIndex-1)
	}
}

func (s *Scheduler[L]) reschedule(st *State, due time.Time) {
	st.Due = due
	if due.After(st.Until) {
		st.Due = st.Until
	}
	heap.Fix(&s.leases, st.dueIndex-1)
}

// wakeBy wakes the scheduler only if it would sleep past due. Most leases are released
// before they are due and never wake it.
func (s *Scheduler[L]) wakeBy(due time.Time) {
	if due.Before(s.nextWake) {
		s.nextWake = due // the lease can be gone before dispatch runs
		base.TrySend(s.wake, struct{}{})
	}
}
