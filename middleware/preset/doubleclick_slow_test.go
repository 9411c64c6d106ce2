package preset_test

import (
	"context"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
)

func TestDoubleClickWaitsForADroppedClickAndEndsAfterTheWindow(t *testing.T) {
	eachBank(t, func(t *testing.T, b *bank) {
		ctx, disconnect := context.WithCancel(t.Context())
		first := b.begin(0, "8s", sitetest.Context(ctx))
		disconnect()
		second := b.begin(1, "8s")

		<-first
		time.Sleep(17900 * time.Millisecond) // The first client has left, so the window includes the request's duration.
		assert.Equal(t, "debit 1", (<-second).Body.String())
		assert.Equal(t, "debit 1", b.click(1, "8s").Body.String())

		time.Sleep(200 * time.Millisecond)
		assert.Equal(t, "debit 2", b.click(1, "8s").Body.String())

		time.Sleep(10100 * time.Millisecond)
		assert.Equal(t, "debit 3", b.click(1, "8s").Body.String(), "that client has stayed")
	})
}

func TestDoubleClickWindowIsNotExtendedForAClientThatLeavesAfterTheResponse(t *testing.T) {
	for name, route := range routers {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				guard, err := preset.DoubleClick(memlock.New(), withdrawals)
				require.NoError(t, err)

				ctx, disconnect := context.WithCancel(t.Context())
				b := new(bank)
				b.pods = append(b.pods, route(guard, func(w http.ResponseWriter, r *http.Request) {
					b.withdraw(w, r)
					disconnect() // as a proxy does when it has read the Content-Length
				}))
				b.click(0, "20s", sitetest.Context(ctx))

				time.Sleep(10100 * time.Millisecond)
				assert.Equal(t, "debit 2", b.click(0, "20s").Body.String())
			})
		})
	}
}

// A tryLocker never waits for a key.
type tryLocker struct {
	lock.Locker
	calls atomic.Int32
}

func (l *tryLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	l.calls.Add(1)
	time.Sleep(time.Millisecond)
	o.Wait = 0
	return l.Locker.Acquire(ctx, key, o)
}

func TestDoubleClickDoesNotSpinOnALockerThatNeverWaits(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		locks, config := &tryLocker{Locker: memlock.New()}, withdrawals
		config.Store = locks.Locker
		b := startBank(t, routers["httplock"], [2]lock.Locker{locks, locks}, config)
		first := b.begin(0, "20s")

		assert.Equal(t, http.StatusTooManyRequests, b.click(1, "20s").Code)
		assert.EqualValues(t, 3, locks.calls.Load())
		<-first
	})
}

func TestDoubleClickWaitsForASlowFirstClick(t *testing.T) {
	eachBank(t, func(t *testing.T, b *bank) {
		b.begin(0, "25s")
		samePod := b.begin(0, "25s")

		assert.Equal(t, "debit 1", b.click(1, "25s").Body.String())
		assert.Equal(t, "debit 1", (<-samePod).Body.String())
	})
}

func TestDoubleClickDoesNotRunAfterALongWait(t *testing.T) {
	for duration, wait := range map[time.Duration]time.Duration{30 * time.Second: 30 * time.Second, time.Hour: 315 * time.Second} {
		bubble.Test(t, func(t *testing.T) {
			config := withdrawals
			config.Window = time.Hour // so that the end of the window does not reject the duplicate
			guard, err := preset.DoubleClick(memlock.New(), config)
			require.NoError(t, err)

			b := new(bank)
			b.pods = append(b.pods, routers["httplock"](guard, func(w http.ResponseWriter, _ *http.Request) {
				b.debits.Add(1)
				time.Sleep(duration)
				w.WriteHeader(http.StatusGatewayTimeout)
			}))
			first := b.begin(0, "5")

			start := time.Now()
			rejected := b.click(0, "5")
			assert.Equal(t, http.StatusTooManyRequests, rejected.Code)
			stillRuns := duration > wait
			assert.Equal(t, stillRuns, rejected.Header().Get("Retry-After") != "", "a retry after the failure would debit again")
			assert.InDelta(t, wait, time.Since(start), float64(time.Second))
			assert.EqualValues(t, 1, b.debits.Load())
			<-first
		})
	}
}

func TestDoubleClickInvitesNoRetryIfAnotherWriteFollowsASlowFailure(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		b := new(bank)
		b.pods = append(b.pods, routers["httplock"](newClickGuard(t, &b.seen), func(w http.ResponseWriter, _ *http.Request) {
			time.Sleep(20 * time.Second)
			w.WriteHeader(http.StatusGatewayTimeout)
		}))
		b.begin(0, "5")
		duplicate := b.begin(0, "5")

		// The duplicate queues again after 18 s, so this write gets the key before it.
		time.Sleep(15 * time.Second)
		other := b.begin(0, "7")

		rejected := <-duplicate
		assert.Equal(t, http.StatusTooManyRequests, rejected.Code)
		assert.Empty(t, rejected.Header().Get("Retry-After"))
		assert.Equal(t, "false", rejected.Header().Get("X-Should-Retry"))
		assert.Equal(t, http.StatusGatewayTimeout, (<-other).Code)
	})
}

func TestDoubleClickWaitsForAFirstClickInTheQueueOfAnInnerGuard(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		locks := memlock.New()
		guard, err := preset.DoubleClick(locks, withdrawals)
		require.NoError(t, err)
		b := new(bank)
		lockShow := httplock.New(locks, keyfuncs.Const("show"), middleware.WithWait(time.Minute))
		b.pods = append(b.pods, httplock.Wrap(guard)(lockShow(http.HandlerFunc(b.withdraw))))

		other, err := locks.Acquire(t.Context(), "show", lock.Options{})
		require.NoError(t, err)
		time.AfterFunc(20*time.Second, func() { _ = other.Release(t.Context()) })

		ctx, disconnect := context.WithCancel(t.Context())
		b.begin(0, "5", sitetest.Context(ctx))
		disconnect()
		assert.Equal(t, "debit 1", b.click(0, "5").Body.String())
		assert.EqualValues(t, 1, b.debits.Load())
	})
}

func TestDoubleClickDebitsOnceForAClientThatDoublesItsPauses(t *testing.T) {
	const timeout = 2 * time.Second
	for _, duration := range []string{"10s", "27s", "50s", "2m"} {
		t.Run(duration, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				b := startLocalBank(t, withdrawals)

				for pause := time.Second; ; pause *= 2 {
					ctx, disconnect := context.WithCancel(t.Context())
					select {
					case response := <-b.begin(0, duration, sitetest.Context(ctx)):
						disconnect()
						assert.Equal(t, "debit 1", response.Body.String())
						return
					case <-time.After(timeout):
						disconnect()
					}

					time.Sleep(pause)
					require.EqualValues(t, 1, b.debits.Load())
				}
			})
		})
	}
}
