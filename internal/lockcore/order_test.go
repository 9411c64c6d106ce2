package lockcore_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/middleware/lock"
)

var reserved = reply{err: lockcore.ErrReserved}

func (s *script) ticketsOf(method string) (tickets []lockcore.Ticket) {
	for _, claim := range s.claimsOf(method) {
		tickets = append(tickets, claim.Ticket)
	}
	return tickets
}

// overdueAt returns the ticket of an overdue caller that arrived at the given time.
func (s *script) overdueAt(arrival time.Duration) lockcore.Ticket {
	return lockcore.Ticket(s.start.Add(arrival).UnixMicro())
}

func (s *script) newcomerAt(arrival time.Duration) lockcore.Ticket {
	return s.overdueAt(arrival + time.Hour)
}

// enqueue starts a caller that keeps its lease, and returns when that caller waits.
func enqueue(ctx context.Context, l lock.Locker) {
	go func() { _, _ = l.Acquire(ctx, "key", lock.Options{Wait: time.Minute}) }()
	synctest.Wait()
}

func TestWaiterReservesWithItsArrival(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(replies{"Acquire": {busy, reserved}})
		_, err := s.open(t, fairScript{s}).Acquire(t.Context(), "key", lock.Options{Wait: 480 * ms})
		require.ErrorIs(t, err, lock.ErrBusy)

		// The waiter is overdue after a quarter of its wait, and does not wait for its next poll then.
		overdue := s.overdueAt(0)
		assert.Equal(t, []time.Duration{0, 100 * ms, 120 * ms, 220 * ms, 320 * ms, 420 * ms, 480 * ms}, s.timesOf("Acquire"))
		assert.Equal(t, []lockcore.Ticket{0, s.newcomerAt(0), overdue, overdue, overdue, overdue, overdue}, s.ticketsOf("Acquire"))
		assert.Equal(t, []lockcore.Ticket{overdue}, s.ticketsOf("Unreserve"))
		assert.Equal(t, []time.Duration{480 * ms}, s.timesOf("Unreserve"))
	})
}

func TestProcessWithoutOrderReservesAfterAQuarterOfTheWait(t *testing.T) {
	for name, c := range map[string]struct {
		behind    int
		interrupt bool
	}{
		"a long queue":           {behind: 4},
		"an interrupting caller": {interrupt: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScript(replies{"Acquire": {busy, busy, reserved, success}})
				l := s.open(t, fairScript{s})
				time.AfterFunc(ms, func() {
					for range c.behind {
						enqueue(t.Context(), l)
					}
				})

				hold(t, l, lock.Options{Wait: 450 * ms, Interrupt: c.interrupt})
				assert.Equal(t, []lockcore.Ticket{0, 0, s.overdueAt(0), s.overdueAt(0)}, s.ticketsOf("Acquire"))
			})
		})
	}
}

func TestShortQueuePollsOftenAndBarelyPausesReservations(t *testing.T) {
	for name, c := range map[string]struct {
		behind int
		steps  []int
		pause  time.Duration
	}{
		"a short queue": {behind: 3, steps: []int{1, 1, 1, 1, 2, 2}, pause: ms},
		"a long queue":  {behind: 4, steps: []int{1, 2, 3, 4, 5, 6}, pause: 100 * ms},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScript(replies{"Acquire": {{after: 2 * ms, err: lock.ErrBusy}, busy, busy, busy, busy, busy, success}})
				backend := &backoffRecorder{fairScript: fairScript{s}}
				l := s.open(t, backend)
				time.AfterFunc(ms, func() {
					for range c.behind {
						enqueue(t.Context(), l)
					}
				})

				hold(t, l, lock.Options{Wait: time.Minute})
				assert.Equal(t, c.steps, backend.steps)
				assert.Equal(t, c.pause, s.claimsOf("Acquire")[6].Pause)
			})
		})
	}
}

// A backoffRecorder records the steps of the backoff.
type backoffRecorder struct {
	fairScript
	steps []int
}

func (r *backoffRecorder) Wait(ctx context.Context, key string, step int, last time.Time) {
	r.steps = append(r.steps, step)
	r.fairScript.Wait(ctx, key, step, last)
}

func TestProcessOrdersFourCallersInARow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(replies{"Acquire": {success, success, success, success, success, busy, success}})
		l := s.open(t, fairScript{s})
		lease := hold(t, l, lock.Options{})
		for range 6 {
			previous := lease
			time.AfterFunc(time.Second, func() { assert.NoError(t, previous.Release(t.Context())) })
			lease = hold(t, l, lock.Options{Wait: time.Minute})
		}

		// The sixth caller waits for another process, so the seventh has a ticket again.
		want := []lockcore.Ticket{0, s.overdueAt(0), s.overdueAt(1000 * ms), s.overdueAt(2000 * ms), 0, 0, 0, s.overdueAt(5100 * ms)}
		assert.Equal(t, want, s.ticketsOf("Acquire"))
	})
}

func TestFrequentKeyIsHotUntilItCools(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(nil)
		l := s.open(t, fairScript{s})
		secondCallerHasTicket := func() bool {
			first := hold(t, l, lock.Options{})
			time.AfterFunc(time.Second, func() { assert.NoError(t, first.Release(t.Context())) })
			require.NoError(t, hold(t, l, lock.Options{Wait: time.Minute}).Release(t.Context()))
			time.Sleep(time.Second)
			tickets := s.ticketsOf("Acquire")
			return tickets[len(tickets)-1] != 0
		}

		for range 13 {
			assert.True(t, secondCallerHasTicket())
		}
		for range 50 {
			assert.False(t, secondCallerHasTicket())
		}

		// Occasional requests that do not overlap let the key cool.
		for range 10 {
			time.Sleep(time.Second)
			require.NoError(t, hold(t, l, lock.Options{}).Release(t.Context()))
		}
		assert.True(t, secondCallerHasTicket())
	})
}

func TestKeyDoesNotCoolWhileACallerWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(nil)
		l := s.open(t, fairScript{s})
		for round := range 12 {
			first := hold(t, l, lock.Options{})
			time.AfterFunc(5*time.Second, func() { assert.NoError(t, first.Release(t.Context())) })
			require.NoError(t, hold(t, l, lock.Options{Wait: time.Minute}).Release(t.Context()))

			tickets := s.ticketsOf("Acquire")
			assert.Equal(t, round < 8, tickets[len(tickets)-1] != 0, "round %d", round)
		}
	})
}

func TestReleaseDoesNotWaitARoundTripForTheNextCallersReservation(t *testing.T) {
	for name, c := range map[string]struct {
		reserve           reply
		released, granted time.Duration
	}{
		"a near store":    {success, 100 * ms, 100 * ms},
		"a distant store": {reply{after: 5 * ms}, 101 * ms, 105 * ms},
		"a failure":       {failure, 100 * ms, 100 * ms},
		"no reply":        {silence, 101 * ms, 850 * ms},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScript(replies{"Reserve": {c.reserve}})
				l := s.open(t, fairScript{s})
				lease := hold(t, l, lock.Options{})
				enqueue(t.Context(), l)
				time.Sleep(100 * ms)

				require.NoError(t, lease.Release(t.Context()))
				synctest.Wait()
				assert.Equal(t, []lockcore.Ticket{s.newcomerAt(0)}, s.ticketsOf("Reserve"))
				assert.Equal(t, []time.Duration{c.released}, s.timesOf("Release"))
				assert.Equal(t, []time.Duration{0, c.granted}, s.timesOf("Acquire"))
				assert.Empty(t, s.timesOf("Unreserve"))
			})
		})
	}
}

func TestCallerThatLeavesDuringTheReleaseKeepsNoReservation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(replies{"Reserve": {{after: 2 * ms}}})
		l := s.open(t, fairScript{s})
		lease := hold(t, l, lock.Options{})
		ctx, cancel := context.WithTimeout(t.Context(), 101*ms)
		defer cancel()
		enqueue(ctx, l)
		time.Sleep(100 * ms)

		require.NoError(t, lease.Release(t.Context()))
		assert.Equal(t, []lockcore.Ticket{s.newcomerAt(0)}, s.ticketsOf("Unreserve"))
	})
}
