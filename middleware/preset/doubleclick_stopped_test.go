package preset_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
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
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/replay"
)

// waitAfterDebit lets only the first run wait for its cancellation.
func (b *bank) waitAfterDebit(w http.ResponseWriter, r *http.Request) {
	if b.debits.Add(1) == 1 {
		<-r.Context().Done()
		return
	}
	w.WriteHeader(http.StatusCreated)
}

func TestDoubleClickRejectsTheRetryOfALostLease(t *testing.T) {
	for name, route := range routers {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				link := bubble.NewStore(t, bubble.Single).NewLink()
				guard, err := preset.DoubleClick(sitetest.OpenLinkedLocks(t, link), withdrawals)
				require.NoError(t, err)
				b := new(bank)
				b.pods = append(b.pods, route(guard, b.waitAfterDebit))

				first := b.begin(0, "5")
				link.Silence()
				lost := <-first
				link.Resume()

				assert.Equal(t, http.StatusServiceUnavailable, lost.Code)
				assert.Contains(t, lost.Body.String(), "check whether it took effect")
				assert.Empty(t, lost.Header().Get("Retry-After"))
				assert.Equal(t, "false", lost.Header().Get("X-Should-Retry"))

				time.Sleep(5 * time.Second)
				assert.Equal(t, http.StatusConflict, b.click(0, "5").Code)

				time.Sleep(10 * time.Second)
				assert.Equal(t, http.StatusCreated, b.click(0, "5").Code, "after the window")
			})
		})
	}
}

func TestDoubleClickRejectsTheRetryOfAStoppedHandler(t *testing.T) {
	maxHold := middleware.WithMaxHold(time.Second)
	for name, tt := range map[string]struct {
		repeatable, inner, interrupt bool
		retry                        int
	}{
		"WithMaxHold":           {retry: http.StatusConflict},
		"inner WithMaxHold":     {inner: true, retry: http.StatusConflict},
		"repeatable":            {repeatable: true, retry: http.StatusCreated},
		"interrupt":             {interrupt: true, retry: http.StatusCreated},
		"interrupt of an inner": {inner: true, interrupt: true, retry: http.StatusCreated},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				locks := bubbleLockers["memlock"](t)[0]
				b := new(bank)
				var handler http.Handler = http.HandlerFunc(b.waitAfterDebit)
				opts, key := []middleware.Option{maxHold}, "account"
				if tt.inner {
					opts, key = nil, "inner"
					handler = httplock.New(locks, keyfuncs.Const(key), maxHold)(handler)
				}
				if tt.repeatable {
					opts = append(opts, withOwnRecorder(t, locks, replay.WithUnkeyed(10*time.Second), replay.WithPrivate(), replay.WithRepeatable()))
				}
				guard, err := preset.DoubleClick(locks, withdrawals, opts...)
				require.NoError(t, err)
				b.pods = append(b.pods, httplock.Wrap(guard)(handler))

				first := b.begin(0, "5")
				if tt.interrupt {
					options := lock.Options{Wait: time.Second, Interrupt: true}
					require.NoError(t, lock.Do(t.Context(), locks, key, options, func(context.Context) error { return nil }))
				}

				announced := tt.retry == http.StatusConflict && !tt.inner
				assert.Equal(t, announced, strings.Contains((<-first).Body.String(), "check whether it took effect"))
				assert.Equal(t, tt.retry, b.click(0, "5").Code)
			})
		})
	}
}

// After an interrupt, a handler often reports a part of its work as a success.
func TestDoubleClickRunsAfterAnInterruptDespiteALateSuccess(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		locks := memlock.New()
		guard, err := preset.DoubleClick(locks, withdrawals)
		require.NoError(t, err)
		b := new(bank)
		b.pods = append(b.pods, routers["ginlock"](guard, func(w http.ResponseWriter, r *http.Request) {
			b.waitAfterDebit(w, r)
			w.WriteHeader(http.StatusCreated)
		}))

		first := b.begin(0, "5")
		options := lock.Options{Wait: time.Second, Interrupt: true}
		require.NoError(t, lock.Do(t.Context(), locks, "account", options, func(context.Context) error { return nil }))
		<-first

		assert.Equal(t, http.StatusCreated, b.click(0, "5").Code)
		assert.EqualValues(t, 2, b.debits.Load())
	})
}

// The unknown outcome belongs to the caller of the route. The rejected click itself has done nothing.
func TestDoubleClickInAnUnknownOperationInvitesTheRetryOfARejectedClick(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		locks := memlock.New()
		budget := quota.New(locks, user, func(*http.Request) []quota.Limit { return []quota.Limit{quota.Requests(1, 5*time.Second)} })
		b := startBank(t, routers["httplock"], [2]lock.Locker{locks, locks}, withdrawals, middleware.WithQuota(budget))
		b.click(0, "5")

		var rejected *httptest.ResponseRecorder
		outer := httplock.New(locks, keyfuncs.Const("order"), middleware.WithReplay(replay.New(locks, time.Hour)))
		b.pods = append(b.pods, outer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			replay.MarkUnknown(r.Context())
			rejected = b.click(1, "7", sitetest.Context(r.Context()))
		})))
		b.click(2, "", sitetest.Set("Idempotency-Key", "k"))

		assert.Equal(t, http.StatusTooManyRequests, rejected.Code)
		assert.NotEmpty(t, rejected.Header().Get("Retry-After"))
	})
}

func TestDoubleClickRejectsTheRetryOfAPanic(t *testing.T) {
	for name, route := range routers {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				b := &bank{afterDebit: func() { panic("between two writes") }}
				b.pods = append(b.pods, route(newClickGuard(t, &b.seen), b.withdraw))
				require.Panics(t, func() { b.click(0, "5") })
				b.afterDebit = nil

				retry := b.click(0, "5")
				assert.Equal(t, http.StatusConflict, retry.Code)
				assert.Contains(t, retry.Body.String(), string(middleware.OutcomeUnknown))
				assert.Empty(t, retry.Header().Get("Retry-After"))

				time.Sleep(10100 * time.Millisecond)
				assert.Equal(t, "debit 2", b.click(0, "5").Body.String(), "after the window")
			})
		})
	}
}

func TestDoubleClickRunsAfterADisconnectHasStoppedTheFirstClick(t *testing.T) {
	for name, route := range routers {
		for _, streams := range []bool{false, true} {
			t.Run(fmt.Sprint(name, "/streams=", streams), func(t *testing.T) {
				bubble.Test(t, func(t *testing.T) {
					guard, err := preset.DoubleClick(memlock.New(), withdrawals, middleware.WithDetach(0))
					require.NoError(t, err)
					b := new(bank)
					b.pods = append(b.pods, route(guard, func(w http.ResponseWriter, r *http.Request) {
						if streams && b.debits.Load() == 0 {
							_ = http.NewResponseController(w).Flush()
						}
						b.waitAfterDebit(w, r)
					}))

					ctx, disconnect := context.WithCancel(t.Context())
					time.AfterFunc(time.Second, disconnect)
					b.click(0, "5", sitetest.Context(ctx))
					assert.Equal(t, http.StatusCreated, b.click(0, "5").Code)
				})
			})
		}
	}
}

func TestDoubleClickRunsAfterATimeoutInTheQueueOfAnInnerGuard(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		locks := memlock.New()
		guard, err := preset.DoubleClick(locks, withdrawals)
		require.NoError(t, err)
		b := new(bank)
		b.pods = append(b.pods, httplock.Wrap(guard)(httplock.New(locks, keyfuncs.Const("show"))(http.HandlerFunc(b.withdraw))))

		other, err := locks.Acquire(t.Context(), "show", lock.Options{})
		require.NoError(t, err)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		assert.NotEmpty(t, b.click(0, "5", sitetest.Context(ctx)).Header().Get("Retry-After"))

		require.NoError(t, other.Release(t.Context()))
		assert.Equal(t, "debit 1", b.click(0, "5").Body.String())
	})
}
