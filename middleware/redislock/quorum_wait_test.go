package redislock_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func TestQuorumWaiterSucceedsIfAMemberIsDownFromTheStart(t *testing.T) {
	onServers(t, 3, func(t *testing.T, q fakes) {
		q[0].disconnect()
		l := q.open()
		for _, holder := range []*redislock.Locker{l, q.peer()} {
			held := acquire(t, holder, "key", lock.Options{})
			pending := startWaiter(t.Context(), l, lock.Options{})
			time.Sleep(time.Second)
			release(t, held)
			release(t, requireGrantedNow(t, pending))
		}
	})
}

// The first waiter is cancelled at each step of the release. It must not consume the wake-up message.
func TestQuorumReleaseWakesTheOldestRemainingWaiter(t *testing.T) {
	onServers(t, 3, func(t *testing.T, q fakes) {
		a, b, c := q.open(), q.open(), q.open()
		for step := -2; step < 8; step++ {
			lease := acquire(t, a, "key", lock.Options{TTL: longTTL})
			releaseAt := time.Now().Add(time.Millisecond)
			first := startWaiter(cancelAfter(t, time.Millisecond+time.Duration(step)*latency), b, lock.Options{})
			second := startWaiter(t.Context(), c, lock.Options{})

			time.Sleep(time.Until(releaseAt))
			release(t, lease)
			releaseUnlessCancelled(t, <-first, errCancelled)
			release(t, requireGrantedNow(t, second))
			settle()
		}
	})
}

// Non-waiting calls can split the vote so that none of them gets the lock. The waiter must
// still be woken.
func TestQuorumCollidingTriesDoNotStrandAWaiter(t *testing.T) {
	onServers(t, 3, func(t *testing.T, q fakes) {
		waiter := q.peer()
		release(t, acquire(t, waiter, "key", lock.Options{}))

		var tries []<-chan grant
		var pods []*redislock.Locker
		for _, near := range q { // each process reaches one member first
			pods = append(pods, q.openWith(func(f *fake) *redis.Client {
				client := f.client()
				client.AddHook(beforeCommand(func(redis.Cmder) {
					if f != near {
						time.Sleep(10 * time.Millisecond)
					}
				}))
				return client
			}))
		}

		for _, pod := range pods {
			tries = append(tries, acquireLater(t.Context(), pod, lock.Options{TTL: longTTL}))
		}
		settle()
		pending := startWaiter(t.Context(), waiter, lock.Options{})

		for _, try := range tries {
			require.ErrorIs(t, (<-try).err, lock.ErrBusy)
		}
		release(t, requireGranted(t, pending, 50*time.Millisecond))
	})
}

// The waiter may have missed a wake-up message.
func TestQuorumWaiterRetriesWhenItsSubscriptionsAreCut(t *testing.T) {
	onServers(t, 3, func(t *testing.T, q fakes) {
		lease := acquire(t, q.peer(), "key", lock.Options{TTL: longTTL})
		waiter := startWaiter(t.Context(), q.open(), lock.Options{})
		q.each(func(f *fake) { f.link.Cut() })
		release(t, lease)
		release(t, requireGranted(t, waiter, 50*time.Millisecond))
	})
}

// No other call reveals the outage. A waiter checks its servers after 2.25 s of silence.
func TestOutageEndsAWaitDespiteALongTTL(t *testing.T) {
	onEachTopology(t, func(t *testing.T, q fakes) {
		acquire(t, q.peer(), "key", lock.Options{TTL: longTTL})
		waiter := startWaiter(t.Context(), q.open(), lock.Options{})
		q.majority().each((*fake).silence)
		silent := time.Now()
		require.ErrorIs(t, (<-waiter).err, lock.ErrUnavailable)
		require.Less(t, time.Since(silent), 3*time.Second)
	})
}

// With two of five masters down, each contender needs all three remaining votes. The
// contenders must back off so that all of them get the lock.
func TestQuorumContendersProgressWithABareMajority(t *testing.T) {
	for name, begin := range networkOutages {
		t.Run(name, func(t *testing.T) {
			onServers(t, 5, func(t *testing.T, q fakes) {
				pods := []*redislock.Locker{q.open(), q.open(), q.open()}
				q[:2].each(begin)

				start := time.Now()
				each(t, len(pods), func(i int) {
					for range 5 {
						lease, err := pods[i].Acquire(t.Context(), "key", lock.Options{Wait: time.Minute})
						if !assert.NoError(t, err) {
							return
						}
						time.Sleep(time.Millisecond)
						assert.NoError(t, lease.Release(t.Context()))
					}
				})
				require.Less(t, time.Since(start), 2*time.Second)
			})
		})
	}
}

// The first waiter is cancelled while the members' grants are on their way. Its roll-back is the
// last of its commands to arrive, so only that command can wake the second waiter.
func TestQuorumRollBackOfACancelledWaiterWakesTheNext(t *testing.T) {
	onServers(t, 3, func(t *testing.T, q fakes) {
		var waiterToken atomic.Value
		l := q.openWith(func(f *fake) *redis.Client {
			client := f.client()
			client.AddHook(beforeCommand(func(cmd redis.Cmder) {
				const leaveArgs = 3 + 5 + 3 // the command, KEYS and ARGV of quorum_leave.lua
				if args := cmd.Args(); len(args) <= leaveArgs && *args[8].(*string) != waiterToken.Load() {
					time.Sleep(50 * time.Millisecond)
				}
			}))
			return client
		})

		lease := acquire(t, q.peer(), "key", lock.Options{TTL: longTTL})
		ctx, cancel := context.WithCancel(t.Context())
		first := startWaiter(ctx, l, lock.Options{})
		waiterToken.Store(q[0].queue()[0].Member)
		second := startWaiter(t.Context(), q.peer(), lock.Options{})

		q.each(func(f *fake) { f.link.Delay(latency, 20*time.Millisecond) })
		release(t, lease)
		time.Sleep(30 * time.Millisecond) // the wake-up message has arrived
		require.True(t, q[0].locked("key"))

		cancel()
		require.ErrorIs(t, (<-first).err, context.Canceled)
		release(t, requireGranted(t, second, 200*time.Millisecond))
	})
}

// A quorum compares Work only within the process.
func TestQuorumComparesWorkWithTheLocalHolder(t *testing.T) {
	onServers(t, 3, func(t *testing.T, q fakes) {
		l := q.open()
		lease := acquire(t, l, "key", lock.Options{Work: "same"})
		o := lock.Options{Work: "same", Wait: time.Second, Interrupt: true}
		_, err := l.Acquire(t.Context(), "key", o)
		var same *lock.SameError
		require.ErrorAs(t, err, &same)

		o.Except = []string{same.Run}
		_, err = l.Acquire(t.Context(), "key", o)
		require.ErrorIs(t, err, lock.ErrBusy)
		require.NoError(t, context.Cause(lease.Context()), "equal Work must not interrupt")

		o.Work = "other"
		startWaiter(t.Context(), l, o)
		require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrInterrupted)
	})
}

// The interrupt is still on its way to one master when the call is cancelled.
func TestQuorumCancelledCallDoesNotInterruptTheNextHolder(t *testing.T) {
	onServers(t, 3, func(t *testing.T, q fakes) {
		l, peer := q.open(), q.peer()
		held := acquire(t, peer, "key", lock.Options{})
		settle()
		q[2].delay(20 * time.Millisecond)
		ctx, cancel := context.WithCancel(t.Context())
		interrupter := startWaiter(ctx, l, lock.Options{Interrupt: true})
		cancel()
		require.ErrorIs(t, (<-interrupter).err, context.Canceled)

		release(t, held)
		requireAlive(t, acquire(t, peer, "key", lock.Options{TTL: time.Second}), time.Second)
	})
}

// The interrupt waits for its connection, which the interrupt of another key occupies.
func TestQuorumCancelledCallDropsItsUnsentInterrupt(t *testing.T) {
	onServers(t, 3, func(t *testing.T, q fakes) {
		l := q.open()
		held := acquire(t, q.peer(), "key", lock.Options{TTL: time.Second})
		settle()
		q.each(func(f *fake) { f.delay(20 * time.Millisecond) })
		ctx, cancel := context.WithTimeout(t.Context(), 25*time.Millisecond)
		defer cancel()
		interrupter := startWaiter(ctx, l, lock.Options{Interrupt: true})
		time.Sleep(15 * time.Millisecond)
		_, err := l.Interrupt(t.Context(), "other")
		require.NoError(t, err)

		require.ErrorIs(t, (<-interrupter).err, context.DeadlineExceeded)
		requireAlive(t, held, time.Second)
	})
}
