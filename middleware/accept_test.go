package middleware_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/memlock"
)

const jsonType = "application/json"

// attemptWithAccept returns a JSON request of user u1 with a fixed Idempotency-Key.
func attemptWithAccept(accept, body string) *http.Request {
	r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(body))
	r.Header = http.Header{"X-User-Id": {"u1"}, "Idempotency-Key": {"k"}, "Content-Type": {jsonType}}
	if accept != "" {
		r.Header.Set("Accept", accept)
	}
	return r
}

func TestRetryMayDifferInAnAcceptThatRepeatsTheContentType(t *testing.T) {
	for name, c := range map[string]struct {
		first, retry, retryBody string
		replayed                bool
	}{
		"added":        {"", jsonType, "{}", true},
		"removed":      {jsonType, "", "{}", true},
		"another type": {"", "text/csv", "{}", false},
		"replaced":     {"text/csv", jsonType, "{}", false},
		"another body": {"", jsonType, "[]", false},
	} {
		t.Run(name, func(t *testing.T) {
			g := newGuard(t, memlock.New(), withRecords(), middleware.WithCaller(user))
			handler := numbered()
			recordResponse(g, attemptWithAccept(c.first, "{}"), handler)

			retry := attemptWithAccept(c.retry, c.retryBody)
			w := recordResponse(g, retry, handler)
			assert.Equal(t, c.retry, retry.Header.Get("Accept"))
			if c.replayed {
				assert.Equal(t, "1", w.Body.String())
			} else {
				assert.Equal(t, http.StatusUnprocessableEntity, w.Code)
				assert.Contains(t, w.Body.String(), "check whether it took effect")
			}
		})
	}
}

func TestRetryWithAnAddedAcceptFindsTheUnfinishedAttempt(t *testing.T) {
	for name, c := range map[string]struct {
		opts       []middleware.Option
		firstWaits bool
		want       string
	}{
		"running":             {nil, false, "in_progress"},
		"running, with join":  {[]middleware.Option{middleware.WithJoin(join.New(nil))}, false, "paid"},
		"waiting for the key": {nil, true, "paid"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				locks := memlock.New()
				g := newGuard(t, locks, append(c.opts, withRecords())...)
				if c.firstWaits {
					lease := hold(t, locks)
					time.AfterFunc(time.Second, func() { assert.NoError(t, lease.Release(t.Context())) })
				}

				first := make(chan *httptest.ResponseRecorder)
				go func() {
					first <- recordResponse(g, attemptWithAccept("", "{}"), func(w http.ResponseWriter, _ *http.Request) {
						time.Sleep(time.Second)
						write(w, "paid")
					})
				}()
				synctest.Wait()

				retry := recordResponse(g, attemptWithAccept(jsonType, "{}"), nothing)
				require.Equal(t, "paid", (<-first).Body.String())
				assert.Contains(t, retry.Body.String(), c.want)
			})
		})
	}
}
