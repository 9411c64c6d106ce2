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

const (
	firefox  = "Mozilla/5.0 (X11; Linux x86_64; rv:153.0) Gecko/20100101 Firefox/153.0"
	chromium = "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0 Safari/537.36"
)

// attemptWithPriority is like attemptWithAccept for a browser.
func attemptWithPriority(browser, priority, body string) *http.Request {
	r := attemptWithAccept("*/*", body)
	r.Header.Set("User-Agent", browser)
	if priority != "" {
		r.Header.Set("Priority", priority)
	}
	return r
}

func TestRetryFromFirefoxMayDifferInPriority(t *testing.T) {
	for name, c := range map[string]struct {
		browser, first, retry, retryBody, retryCookie string
		replayed                                      bool
	}{
		"click, then fetch":          {firefox, "u=0", "u=4", "{}", "", true},
		"click, then XMLHttpRequest": {firefox, "u=0", "", "{}", "", true},
		"fetch, then click":          {firefox, "u=4", "u=0", "{}", "", true},
		"XMLHttpRequest, then click": {firefox, "", "u=0", "{}", "", true},
		"another body":               {firefox, "u=0", "u=4", "[]", "", false},
		"another cookie":             {firefox, "u=0", "u=4", "{}", "session=eve", false},
		"another browser":            {chromium, "u=0", "u=4", "{}", "", false},
	} {
		t.Run(name, func(t *testing.T) {
			g := newGuard(t, memlock.New(), withRecords())
			handler := numbered()
			recordResponse(g, attemptWithPriority(c.browser, c.first, "{}"), handler)

			retry := attemptWithPriority(c.browser, c.retry, c.retryBody)
			if c.retryCookie != "" {
				retry.Header.Set("Cookie", c.retryCookie)
			}
			w := recordResponse(g, retry, handler)
			assert.Equal(t, c.retry, retry.Header.Get("Priority"))
			if c.replayed {
				assert.Equal(t, "1", w.Body.String())
			} else {
				assert.Equal(t, http.StatusUnprocessableEntity, w.Code)
			}
		})
	}
}

func TestRetryWithAChangedHeaderFindsTheUnfinishedAttempt(t *testing.T) {
	t.Run("Accept", func(t *testing.T) {
		testRetryFindsTheUnfinishedAttempt(t, "", jsonType, func(accept string) *http.Request { return attemptWithAccept(accept, "{}") })
	})
	t.Run("Priority", func(t *testing.T) {
		testRetryFindsTheUnfinishedAttempt(t, "u=4", "u=0", func(priority string) *http.Request { return attemptWithPriority(firefox, priority, "{}") })
	})
}

// attempt returns a request in which the changing header has the given value.
func testRetryFindsTheUnfinishedAttempt(t *testing.T, firstValue, retryValue string, attempt func(string) *http.Request) {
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
					first <- recordResponse(g, attempt(firstValue), func(w http.ResponseWriter, _ *http.Request) {
						time.Sleep(time.Second)
						write(w, "paid")
					})
				}()
				synctest.Wait()

				retry := recordResponse(g, attempt(retryValue), nothing)
				require.Equal(t, "paid", (<-first).Body.String())
				assert.Contains(t, retry.Body.String(), c.want)
			})
		})
	}
}
