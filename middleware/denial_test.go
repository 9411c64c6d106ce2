package middleware_test

import (
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// secret represents internal details that must not reach a client.
const secret = "dial tcp 10.1.2.3:6379 key u1"

var errSecret = errors.New(secret)

// Each row checks the response and the event of one rejection. respond_test.go covers the denials
// for stopped handlers.
func TestDenials(t *testing.T) {
	keyError := func(err error) keyfuncs.Func { return func(*http.Request) (string, error) { return "", err } }
	busy := func(err error) lock.Locker { return &stub{err: &lock.BusyError{Err: err, Ahead: 1}} }
	free := &stub{}

	tests := []struct {
		name   string
		l      lock.Locker
		key    keyfuncs.Func
		status int
		reason middleware.Reason
		detail string
		kind   string
		code   string
		after  string
	}{
		{"missing", free, keyfuncs.Header("X-Tenant"), 400, middleware.NoKey, `header "X-Tenant": missing`, "invalid_request_error", "no_key", ""},
		{"malformed", free, keyfuncs.JSON("user"), 400, middleware.NoKey, `JSON "user": malformed: the body is not valid JSON`, "invalid_request_error", "no_key", ""},
		{"empty", free, keyError(nil), 400, middleware.NoKey, "key: missing", "invalid_request_error", "no_key", ""},
		{"too large", free, keyError(&http.MaxBytesError{Limit: 7}), 413, middleware.BodyTooLarge, "the request body is too large: the limit is 7 bytes", "invalid_request_error", "body_too_large", ""},
		{"key failed", free, keyError(errSecret), 500, middleware.KeyFailed, "the key of the request could not be determined", "server_error", "key_failed", ""},
		{"busy", busy(lock.ErrBusy), user, 429, middleware.Busy, "another request with the same key is still being served", "rate_limit_exceeded", "session_busy", "1"},
		{"queue full", busy(lock.ErrQueueFull), user, 429, middleware.QueueFull, "too many requests with the same key are waiting", "rate_limit_exceeded", "queue_full", "1"},
		{"unavailable", &stub{err: errors.Join(lock.ErrUnavailable, errSecret)}, user, 503, middleware.Unavailable, "the lock service is unavailable", "server_error", "unavailable", "1"},
		{"unknown", &stub{err: errSecret}, user, 503, middleware.Unavailable, "the lock service is unavailable", "server_error", "unavailable", "1"},
	}

	for _, tt := range tests {
		for _, deny := range []struct {
			name string
			opts []middleware.Option
			want map[string]any
		}{
			{"ProblemJSON", nil, map[string]any{"type": "about:blank", "title": http.StatusText(tt.status), "status": float64(tt.status), "detail": tt.detail, "reason": string(tt.reason), "error": map[string]any{"message": tt.detail, "type": tt.kind, "code": tt.code}}},
			{"OpenAIErrors", []middleware.Option{middleware.WithDeny(middleware.OpenAIErrors)}, map[string]any{"error": map[string]any{"message": tt.detail, "type": tt.kind, "param": nil, "code": tt.code}}},
		} {
			t.Run(tt.name+"/"+deny.name, func(t *testing.T) {
				var seen guardtest.Events
				g, err := middleware.NewGuard(tt.l, tt.key, append(deny.opts, middleware.WithObserver(seen.Observe))...)
				require.NoError(t, err)
				srv := guarded(t, http1, g, func(http.ResponseWriter, *http.Request) { t.Error("the handler ran") })

				resp := mustFetch(t, srv, sitetest.Body("{"))
				var body map[string]any
				require.NoError(t, json.Unmarshal([]byte(resp.Text), &body))

				assert.Equal(t, tt.status, resp.StatusCode)
				assert.Equal(t, deny.want, body)
				assert.Equal(t, "no-store", resp.Header.Get("Cache-Control"))
				assert.Equal(t, tt.after, resp.Header.Get("Retry-After"))
				assert.Equal(t, tt.after != "", resp.Header.Get("Retry-After-Ms") == "1000")
				assert.Empty(t, resp.Header.Get("X-Should-Retry"))
				if deny.name == "ProblemJSON" {
					assert.Equal(t, "application/problem+json", resp.Header.Get("Content-Type"))
				} else {
					assert.Equal(t, "application/json", resp.Header.Get("Content-Type"))
				}
				assert.NotContains(t, resp.Text, "10.1.2.3")

				require.Len(t, seen.All(), 1)
				denied := seen.All()[0].(lock.Denied)
				assert.Equal(t, string(tt.reason), denied.Reason)
				assert.Error(t, denied.Err)
			})
		}
	}
}

func TestDenialToHEADHasNoBody(t *testing.T) {
	for _, deny := range []middleware.DenyFunc{middleware.ProblemJSON, middleware.OpenAIErrors} {
		for _, p := range protocols {
			g := newGuard(t, &stub{err: lock.ErrBusy}, middleware.WithDeny(deny))
			resp := mustFetch(t, guarded(t, p, g, nothing), sitetest.Method(http.MethodHead))
			assert.Empty(t, resp.Text)
			assert.Equal(t, http.StatusTooManyRequests, resp.StatusCode)
			assert.Equal(t, "1", resp.Header.Get("Retry-After"))

			// A real server would drop a body by itself.
			w := httptest.NewRecorder()
			g.Serve(w, request(t, http.MethodHead, "/"), http.HandlerFunc(nothing))
			assert.Empty(t, w.Body.String())
		}
	}
}

func TestEmptyDenyFuncStillSendsTheErrorStatus(t *testing.T) {
	silent := middleware.WithDeny(func(http.ResponseWriter, *http.Request, middleware.Denial) {})
	for _, p := range protocols {
		srv := guarded(t, p, newGuard(t, &stub{err: lock.ErrBusy}, silent), nothing)
		resp := mustFetch(t, srv)
		assert.Equal(t, http.StatusTooManyRequests, resp.StatusCode)
		assert.Equal(t, "1", resp.Header.Get("Retry-After"))
	}
}

func TestHeadersAreSetBeforeACustomDenyFuncRuns(t *testing.T) {
	var got middleware.Denial
	deny := func(w http.ResponseWriter, _ *http.Request, d middleware.Denial) {
		got = d
		w.WriteHeader(http.StatusTeapot)
	}
	srv := guarded(t, http1, newGuard(t, &stub{err: lock.ErrBusy}, middleware.WithDeny(deny)), nothing)

	resp := mustFetch(t, srv)
	assert.Equal(t, http.StatusTeapot, resp.StatusCode)
	assert.Equal(t, "1", resp.Header.Get("Retry-After"))
	assert.Equal(t, "1000", resp.Header.Get("Retry-After-Ms"))
	assert.Equal(t, "no-store", resp.Header.Get("Cache-Control"))
	assert.Equal(t, middleware.Busy, got.Reason)
	assert.Equal(t, http.StatusTooManyRequests, got.Status)
	assert.ErrorIs(t, got.Err, lock.ErrBusy)
}

// The compressor's writer has no optional methods.
func TestDenialThroughCompression(t *testing.T) {
	guard := wrap(newGuard(t, memlock.New()), nothing)
	srv := serve(t, http1, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Encoding", "gzip")
		z := gzip.NewWriter(w)
		defer z.Close()
		guard.ServeHTTP(compressed{w, z}, r)
	}))
	resp := mustFetch(t, srv, sitetest.Set("X-User-ID", ""))
	assert.Equal(t, http.StatusBadRequest, resp.StatusCode)
	assert.Contains(t, resp.Text, `"reason":"no_key"`)
}

type compressed struct {
	http.ResponseWriter
	z *gzip.Writer
}

func (w compressed) Write(p []byte) (int, error) { return w.z.Write(p) }

// A client that retries after Retry-After is served, and the value is not much longer than
// necessary.
func TestRetryAfterIsWhenTheKeyIsFree(t *testing.T) {
	for _, hold := range []time.Duration{time.Millisecond, 300 * time.Millisecond, 1100 * time.Millisecond, 4 * time.Second, 30 * time.Second} {
		t.Run(hold.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newGuard(t, memlock.New(), middleware.WithWait(0))
				sendSlow := func() *httptest.ResponseRecorder {
					return send(t, g, func(http.ResponseWriter, *http.Request) { time.Sleep(hold) })
				}

				for range 30 {
					require.Equal(t, http.StatusOK, sendSlow().Code)
				}

				go sendSlow()
				synctest.Wait()
				denied := sendSlow()
				require.Equal(t, http.StatusTooManyRequests, denied.Code)

				seconds, err := strconv.Atoi(denied.Header().Get("Retry-After"))
				require.NoError(t, err)
				assert.GreaterOrEqual(t, seconds, 1)
				assert.LessOrEqual(t, seconds, int(hold/time.Second)+2)
				millis, err := strconv.Atoi(denied.Header().Get("Retry-After-Ms"))
				require.NoError(t, err)
				assert.LessOrEqual(t, millis, seconds*1000)

				time.Sleep(time.Duration(millis) * time.Millisecond)
				assert.Equal(t, http.StatusOK, sendSlow().Code)
			})
		})
	}
}

func TestRetryAfterAllowsForTheHoldersProgress(t *testing.T) {
	const s = time.Second
	for name, tt := range map[string]struct{ usual, hold, arrival, wait time.Duration }{
		"almost done":     {4 * s, 4 * s, s / 5, 3 * s},
		"half done":       {12 * s, 12 * s, 2 * s, 3 * s},
		"without waiting": {30 * s, 30 * s, 25 * s, 0},
		"overdue":         {4 * s, 12 * s, 7 * s, 3 * s},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newGuard(t, memlock.New(), middleware.WithWait(tt.wait))
				sendSlow := func(hold time.Duration) http.Header {
					return send(t, g, func(http.ResponseWriter, *http.Request) { time.Sleep(hold) }).Header()
				}

				sendSlow(tt.usual)
				go sendSlow(tt.hold)
				time.Sleep(tt.arrival)

				got, err := time.ParseDuration(sendSlow(0).Get("Retry-After-Ms") + "ms")
				require.NoError(t, err)
				left := tt.hold - tt.arrival - tt.wait
				assert.GreaterOrEqual(t, got, left)
				assert.LessOrEqual(t, got, 2*left)

				time.Sleep(tt.hold)
			})
		})
	}
}

func TestRetryAfter(t *testing.T) {
	tests := []struct {
		name  string
		holds []time.Duration
		err   error
		want  string
	}{
		{"nothing known", nil, &lock.BusyError{Err: lock.ErrBusy, Ahead: 9}, "1"},
		{"a holder in another process is half done", []time.Duration{9 * time.Second}, &lock.BusyError{Err: lock.ErrBusy, Ahead: 1}, "5"},
		{"the first holds count equally", []time.Duration{20 * time.Second, 2 * time.Second}, lock.ErrBusy, "6"},
		{"each request ahead counts", []time.Duration{time.Second}, &lock.BusyError{Err: lock.ErrQueueFull, Ahead: 4}, "4"},
		{"without a BusyError one request is ahead", []time.Duration{5 * time.Second}, lock.ErrBusy, "3"},
		{"less than a minute", []time.Duration{time.Hour}, lock.ErrBusy, "59"},
		{"capped for a huge queue", []time.Duration{time.Second}, &lock.BusyError{Err: lock.ErrBusy, Ahead: 1 << 62}, "59"},
		{"an outage is not contention", []time.Duration{time.Minute}, lock.ErrUnavailable, "1"},
		{"rounded up", []time.Duration{4 * time.Second}, lock.ErrBusy, "3"},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				locks := &stub{}
				g := newGuard(t, locks)
				for _, hold := range tt.holds {
					send(t, g, func(http.ResponseWriter, *http.Request) { time.Sleep(hold) })
				}

				locks.err = fmt.Errorf("stub: %w", tt.err)
				assert.Equal(t, tt.want, send(t, g, nothing).Header().Get("Retry-After"))
			})
		})
	}
}

// Without earlier hold times, the estimate is the time that the request has waited.
func TestRetryAfterIsAtLeastTheWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		defer hold(t, locks).Release(t.Context())
		w := send(t, newGuard(t, locks, middleware.WithWait(1100*time.Millisecond)), nothing)
		require.Equal(t, http.StatusTooManyRequests, w.Code)
		require.Equal(t, "2", w.Header().Get("Retry-After"))
	})
}
