package middleware_test

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// left is the time at which the client of a request disconnects.
const left = time.Second

func TestMomentOfTheCancellationWithoutWithDetach(t *testing.T) {
	immediately := guardOptions{middleware.WithDetach(0)}

	for name, tt := range map[string]struct {
		method       string
		locks        lock.Locker
		outer, inner guardOptions
		timeout      time.Duration
		cancelled    time.Duration
		err          error
	}{
		"write":           {cancelled: left + time.Minute},
		"join":            {outer: guardOptions{middleware.WithJoin(join.New(nil))}, cancelled: left + time.Minute},
		"nested":          {inner: guardOptions{}, cancelled: left + time.Minute},
		"GET":             {method: http.MethodGet, cancelled: left},
		"HEAD":            {method: http.MethodHead, cancelled: left},
		"no lock":         {locks: lock.Open, cancelled: left},
		"limit of 0":      {outer: immediately, cancelled: left},
		"inner limit 0":   {inner: immediately, cancelled: left},
		"inner limit":     {inner: guardOptions{middleware.WithDetach(time.Minute)}, cancelled: left + time.Minute},
		"WithMaxHold":     {outer: guardOptions{middleware.WithMaxHold(5 * left)}, cancelled: 5 * left, err: context.DeadlineExceeded},
		"later timeout":   {timeout: 5 * left, cancelled: 5 * left},
		"join, timeout":   {outer: guardOptions{middleware.WithJoin(join.New(nil))}, timeout: 5 * left, cancelled: 5 * left},
		"earlier timeout": {timeout: left / 2, cancelled: left / 2, err: context.DeadlineExceeded},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				start := time.Now()
				ctx, disconnect := context.WithTimeout(t.Context(), cmp.Or(tt.timeout, time.Hour))
				defer disconnect()
				time.AfterFunc(left, disconnect)

				var h http.Handler = http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
					_, hasDeadline := r.Context().Deadline()
					assert.Equal(t, !strings.HasPrefix(name, "join") && name != "inner limit", hasDeadline) // Those options hide it.
					<-r.Context().Done()
					assert.Equal(t, cmp.Or(tt.err, context.Canceled), r.Context().Err())
				})
				locks := cmp.Or[lock.Locker](tt.locks, memlock.New())
				if tt.inner != nil {
					h = httplock.New(locks, keyfuncs.Const("inner"), tt.inner...)(h)
				}
				h = httplock.New(locks, keyfuncs.Const("outer"), tt.outer...)(h)

				h.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, cmp.Or(tt.method, http.MethodPost), "/", nil))
				assert.Equal(t, tt.cancelled, time.Since(start))
			})
		})
	}
}

func TestRequestThatLeavesAtAnInnerGuardDoesNotRun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		lease := hold(t, locks)
		time.AfterFunc(2*left, func() { _ = lease.Release(t.Context()) })
		ctx, disconnect := context.WithCancel(t.Context())
		time.AfterFunc(left, disconnect)

		outer := httplock.New(locks, keyfuncs.Const("outer"))
		inner := httplock.New(locks, keyfuncs.Const("u1"))
		assert.Empty(t, postKeyed(ctx, outer(inner(numbered())), "").Body.String())
		time.Sleep(2 * left)
	})
}

func TestSharedHandlerContinuesAfterItsLastFollower(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		lease := hold(t, locks)
		time.AfterFunc(2*left, func() { _ = lease.Release(t.Context()) })
		start := time.Now()
		h := httplock.New(locks, keyfuncs.Const("u1"), middleware.WithJoin(join.New(nil)))(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			<-r.Context().Done()
			assert.Equal(t, context.Canceled, context.Cause(r.Context()))
		}))
		click := func(leaves time.Duration) {
			ctx, disconnect := context.WithCancel(t.Context())
			time.AfterFunc(leaves, disconnect)
			postKeyed(ctx, h, "")
		}

		time.AfterFunc(left/2, func() { click(3 * left) })
		click(left) // The leader leaves before its handler starts.
		assert.Equal(t, left/2+3*left+time.Minute, time.Since(start))
	})
}

// A detachingRecorder also plans a limit for requests without an Idempotency-Key.
type detachingRecorder struct{ middleware.Recorder }

func (detachingRecorder) Plan(*http.Request) (middleware.Plan, error) {
	return middleware.Plan{Records: true, Detach: 5 * left}, nil
}

func TestSharedStreamKeepsTheLimitOfItsPlan(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		recorder := detachingRecorder{replay.New(nil, time.Minute, replay.WithUnkeyed(time.Minute))}
		guard := httplock.New(memlock.New(), keyfuncs.Const("u1"), middleware.WithJoin(join.New(nil)), middleware.WithReplay(recorder))
		ctx, disconnect := context.WithCancel(t.Context())
		time.AfterFunc(left, disconnect)

		start := time.Now()
		postKeyed(ctx, guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			flush(w)
			<-r.Context().Done()
		})), "")
		assert.Equal(t, left+5*left, time.Since(start))
	})
}

// timeOfCancellation sends a request to a real server in a bubble, and disconnects. mount gets a handler
// that calls first, and then waits for its cancellation.
func timeOfCancellation(t *testing.T, p protocol, mount func(http.Handler) http.Handler, first http.HandlerFunc, changes ...sitetest.Change) time.Duration {
	start := time.Now()
	cancelled := make(chan time.Duration, 1)
	srv := serve(t, p, mount(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		context.AfterFunc(r.Context(), func() { cancelled <- time.Since(start) })
		first(w, r)
		<-r.Context().Done()
	})))

	ctx, disconnect := context.WithTimeout(t.Context(), left)
	defer disconnect()
	require.Error(t, fetch(srv, append(changes, sitetest.Context(ctx))...).Err)
	return <-cancelled
}

func mountOnGin(g *middleware.Guard) func(http.Handler) http.Handler {
	return func(h http.Handler) http.Handler {
		gin.SetMode(gin.TestMode)
		router := gin.New()
		router.POST("/", ginlock.Wrap(g), gin.WrapH(h))
		return router
	}
}

func TestStreamEndsAtItsDisconnect(t *testing.T) {
	const begins = 2 * left // The client has left by then, so each write fails.
	row := strings.Repeat("x", 1<<10)
	export := func(contentType string, rows int) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", contentType)
			for range rows {
				write(w, row)
			}
		}
	}

	for name, tt := range map[string]struct {
		respond   http.HandlerFunc
		cancelled time.Duration
	}{
		"flush":  {func(w http.ResponseWriter, _ *http.Request) { flush(w) }, begins},
		"export": {export("text/csv", 65), begins},
		"export of []byte": {func(w http.ResponseWriter, _ *http.Request) {
			_, _ = w.Write(bytes.Repeat([]byte(row), 64))
			_, _ = w.Write([]byte(row))
		}, begins},
		"short page": {export("text/html", 64), left + time.Minute},
		"large JSON": {export("application/json", 200), left + time.Minute},
		"short copy": {func(w http.ResponseWriter, _ *http.Request) {
			_, _ = io.Copy(w, io.LimitReader(strings.NewReader(row), 1<<10))
		}, left + time.Minute},
	} {
		for guardName, opts := range map[string]func() guardOptions{
			"plain":       func() guardOptions { return nil },
			"join":        func() guardOptions { return guardOptions{middleware.WithJoin(join.New(nil))} },
			"WithUnkeyed": func() guardOptions { return guardOptions{withRecords()} },
		} {
			for adapter, mount := range map[string]func(*middleware.Guard) func(http.Handler) http.Handler{"net/http": httplock.Wrap, "gin": mountOnGin} {
				t.Run(name+"/"+guardName+"/"+adapter, func(t *testing.T) {
					bubble.Test(t, func(t *testing.T) {
						late := func(w http.ResponseWriter, r *http.Request) {
							time.Sleep(begins)
							tt.respond(w, r)
						}
						assert.Equal(t, tt.cancelled, timeOfCancellation(t, http1, mount(newGuard(t, memlock.New(), opts()...)), late))
					})
				})
			}
		}
	}
}

func TestCopiedExportEndsAtItsDisconnect(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		export := func(w http.ResponseWriter, r *http.Request) {
			rows, query := io.Pipe()
			context.AfterFunc(r.Context(), func() { _ = query.Close() })
			go func() { _, _ = query.Write(make([]byte, 128<<10)) }()
			_, _ = io.Copy(w, rows)
		}
		assert.Equal(t, left, timeOfCancellation(t, http1, httplock.Wrap(newGuard(t, memlock.New())), export))
	})
}

func TestBrokenUploadCancelsTheHandler(t *testing.T) {
	const form = "name=Ann&city=Rome"
	formType := sitetest.Set("Content-Type", "application/x-www-form-urlencoded")
	readForm := func(_ http.ResponseWriter, r *http.Request) { r.FormValue("city") }

	for name, opts := range map[string]guardOptions{"default": nil, "WithDetach": {middleware.WithDetach(time.Minute)}} {
		for _, p := range protocols[:2] {
			t.Run(name+"/"+p.name, func(t *testing.T) {
				bubble.Test(t, func(t *testing.T) {
					rest, upload := io.Pipe()
					time.AfterFunc(left, func() { _ = upload.CloseWithError(io.ErrClosedPipe) })
					halfOfTheForm := func(r *http.Request) {
						r.Body = io.NopCloser(io.MultiReader(strings.NewReader(form[:8]), rest))
						r.ContentLength = -1
					}

					guard := httplock.Wrap(newGuard(t, memlock.New(), opts...))
					assert.Equal(t, left, timeOfCancellation(t, p, guard, readForm, formType, halfOfTheForm))
				})
			})
		}

		for refusal, refuse := range map[string]func(http.ResponseWriter, *http.Request){
			"closed":  func(_ http.ResponseWriter, r *http.Request) { _ = r.Body.Close() },
			"limited": func(w http.ResponseWriter, r *http.Request) { r.Body = http.MaxBytesReader(w, r.Body, 4) },
		} {
			t.Run(name+"/but not a "+refusal+" body", func(t *testing.T) {
				bubble.Test(t, func(t *testing.T) {
					guard := func(h http.Handler) http.Handler {
						guarded := httplock.Wrap(newGuard(t, memlock.New(), opts...))(h)
						return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
							refuse(w, r)
							guarded.ServeHTTP(w, r)
						})
					}
					assert.Equal(t, left+time.Minute, timeOfCancellation(t, protocols[1], guard, readForm, formType, sitetest.Body(form)))
				})
			})
		}
	}
}
