package preset_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

// statusRouters put guards before a handler that sends the status which work returns. gin passes its own Context.
var statusRouters = map[string]func(guards []*middleware.Guard, work func(context.Context) int) http.Handler{
	"httplock": func(guards []*middleware.Guard, work func(context.Context) int) http.Handler {
		var h http.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { w.WriteHeader(work(r.Context())) })
		for _, guard := range slices.Backward(guards) {
			h = httplock.Wrap(guard)(h)
		}
		return h
	},
	"ginlock": func(guards []*middleware.Guard, work func(context.Context) int) http.Handler {
		gin.SetMode(gin.TestMode)
		engine := gin.New()
		for _, guard := range guards {
			engine.Use(ginlock.Wrap(guard))
		}
		engine.POST("/orders/1", func(c *gin.Context) { c.AbortWithStatus(work(c)) })
		return engine
	},
}

type lockedFunc = func(context.Context) error

var innerLocks = map[string]func(context.Context, lock.Locker, lockedFunc) error{
	"Do": func(ctx context.Context, l lock.Locker, fn lockedFunc) error {
		return lock.Do(ctx, l, "a", lock.Options{}, fn)
	},
	"DoAll": func(ctx context.Context, l lock.Locker, fn lockedFunc) error {
		return lock.DoAll(ctx, l, []string{"a", "b"}, lock.Options{}, fn)
	},
	"reentrant Do": func(ctx context.Context, l lock.Locker, fn lockedFunc) error {
		return lock.Do(ctx, l, "a", lock.Options{}, func(ctx context.Context) error {
			return lock.Do(ctx, l, "a", lock.Options{}, fn)
		})
	},
}

func TestRetryDoesNotRepeatAFunctionThatSucceededUnderALostLease(t *testing.T) {
	must := func(guard *middleware.Guard, err error) *middleware.Guard {
		require.NoError(t, err)
		return guard
	}
	pay := func(opts ...middleware.Option) *middleware.Guard {
		return must(preset.Payments(memlock.New(), payments, opts...))
	}
	repeatable := func() middleware.Option { return withOwnRecorder(t, memlock.New(), replay.WithRepeatable()) }

	type guards = []*middleware.Guard
	plainPayments := func() guards { return guards{pay()} }
	repeatablePayments := func() guards { return guards{pay(repeatable())} }
	click := func() guards { return guards{must(preset.DoubleClick(memlock.New(), withdrawals))} }
	innerRepeatable := func() guards {
		return guards{pay(), must(middleware.NewGuard(memlock.New(), keyfuncs.Const("inner"), repeatable()))}
	}
	innerOnFallback := func() guards {
		down := guardtest.NewPrimary(0)
		down.Fail(lock.ErrUnavailable)
		opts := []middleware.Option{withOwnRecorder(t, memlock.New()), middleware.WithFallback(memlock.New())}
		return guards{pay(), must(middleware.NewGuard(down, keyfuncs.Const("inner"), opts...))}
	}

	succeed := func() error { return nil }
	fail := func() error { return errors.New("rolled back") }
	abort := func() error { panic(http.ErrAbortHandler) }

	for _, tt := range []struct {
		name           string
		guards         func() guards
		idempotencyKey string
		end            func() error // result of the function that loses its lease
		first, retry   int          // statuses
		runs           int
	}{
		{"Payments", plainPayments, "k", succeed, 503, 409, 1},
		{"DoubleClick", click, "", succeed, 500, 409, 1},
		{"DoubleClick with an Idempotency-Key", click, "k", succeed, 503, 409, 1},
		{"inner guard on its fallback", innerOnFallback, "k", succeed, 503, 409, 1},
		{"recorded response", plainPayments, "k", succeed, 202, 202, 1},
		{"failed function", plainPayments, "k", fail, 503, 201, 2},
		{"aborted function", click, "", abort, 503, 201, 2},
		{"repeatable route", repeatablePayments, "k", succeed, 503, 201, 2},
		{"repeatable inner guard", innerRepeatable, "k", succeed, 503, 201, 2},
	} {
		for routerName, route := range statusRouters {
			for lockName, withLock := range innerLocks {
				t.Run(tt.name+"/"+routerName+"/"+lockName, func(t *testing.T) {
					accounts := guardtest.NewPrimary(0)
					runs := 0
					debit := func(context.Context) error {
						runs++
						if runs > 1 {
							return nil
						}
						accounts.Forget()
						return tt.end()
					}
					pod := route(tt.guards(), func(ctx context.Context) int {
						if err := withLock(ctx, accounts, debit); err != nil {
							return tt.first
						}
						return http.StatusCreated
					})
					send := func() *httptest.ResponseRecorder {
						defer func() { _ = recover() }() // as net/http does
						return post(pod, "ann", tt.idempotencyKey)
					}

					send()
					retry := send()
					require.Equal(t, tt.runs, runs)
					assert.Equal(t, tt.retry, retry.Code)
					if tt.retry == http.StatusConflict {
						assert.Contains(t, retry.Body.String(), middleware.OutcomeUnknown)
					}
				})
			}
		}
	}
}

func TestRetryRunsAfterAFailureThatFollowsAnIntactInnerLock(t *testing.T) {
	for name, withLock := range innerLocks {
		t.Run(name, func(t *testing.T) {
			guard, err := preset.Payments(memlock.New(), payments)
			require.NoError(t, err)
			runs := 0
			pod := statusRouters["httplock"]([]*middleware.Guard{guard}, func(ctx context.Context) int {
				runs++
				assert.NoError(t, withLock(ctx, memlock.New(), func(context.Context) error { return nil }))
				return http.StatusBadGateway
			})

			post(pod, "ann", "k")
			assert.Equal(t, http.StatusBadGateway, post(pod, "ann", "k").Code)
			assert.Equal(t, 2, runs)
		})
	}
}
