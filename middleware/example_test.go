package middleware_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// This DenyFunc writes an HTML page for some denials, and the default response for all others.
// The guard has already set Retry-After and the other headers.
func ExampleWithDeny() {
	deny := func(w http.ResponseWriter, r *http.Request, d middleware.Denial) {
		if d.Reason != middleware.Busy {
			middleware.ProblemJSON(w, r, d)
			return
		}
		w.Header().Set("Content-Type", "text/html; charset=utf-8")
		w.WriteHeader(d.Status)
		fmt.Fprintf(w, "<p>Still working on your last message.")
	}
	locks := memlock.New()
	key := keyfuncs.Join(keyfuncs.Const("user"), keyfuncs.Header("X-User-ID"))
	guarded := httplock.New(locks, key, middleware.WithWait(0), middleware.WithDeny(deny))

	lease, err := locks.Acquire(context.Background(), "user:u1", lock.Options{}) // Another request holds the key.
	if err != nil {
		panic(err)
	}
	defer lease.Release(context.Background())
	r := httptest.NewRequest(http.MethodPost, "/", nil)
	r.Header.Set("X-User-ID", "u1")
	w := httptest.NewRecorder()
	guarded(http.NotFoundHandler()).ServeHTTP(w, r)
	fmt.Println(w.Code, w.Header().Get("Retry-After"), w.Body)
	// Output: 429 1 <p>Still working on your last message.
}

// OpenAIErrors writes denials in the format that OpenAI's SDKs expect.
func ExampleOpenAIErrors() {
	key := keyfuncs.Join(keyfuncs.Const("user"), keyfuncs.Header("X-User-ID"))
	guarded := httplock.New(memlock.New(), key, middleware.WithDeny(middleware.OpenAIErrors))
	w := httptest.NewRecorder()
	guarded(http.NotFoundHandler()).ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/v1/chat/completions", nil))
	fmt.Println(w.Code, w.Body)
	// Output: 400 {"error":{"message":"header \"X-User-ID\": missing","type":"invalid_request_error","param":null,"code":"no_key"}}
}

// While Redis is unavailable, the fallback still orders the requests of this process.
// Other processes can run concurrently, so a payment should have no fallback.
func ExampleWithFallback() {
	locks := unavailableLocker{} // represents a Redis Locker during an outage
	local := memlock.New()       // shared by all guards that use locks
	key := keyfuncs.Join(keyfuncs.Const("draft"), keyfuncs.Int(keyfuncs.Query("draft")))
	fenced := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		lease, _ := lock.From(r.Context())
		fmt.Println("runs, with a fence:", lease.Fence() > 0)
	})

	guard, err := middleware.NewGuard(locks, key, middleware.WithFallback(local), middleware.WithObserver(func(context.Context, lock.Event) {}))
	if err != nil {
		fmt.Println(err)
		return
	}
	guard.Serve(httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/save?draft=7", nil), fenced)
	// Output: runs, with a fence: true
}

// unavailableLocker is a Locker whose back end is always unavailable.
type unavailableLocker struct{}

func (unavailableLocker) Acquire(context.Context, string, lock.Options) (lock.Lease, error) {
	return nil, lock.ErrUnavailable
}
func (unavailableLocker) Interrupt(context.Context, string) (bool, error) {
	return false, lock.ErrUnavailable
}

type accountKey struct{}

// The default fingerprint cannot see a user that is only in the request's context. This
// function adds that user to the default.
func ExampleWithFingerprint() {
	account := func(r *http.Request) (string, error) {
		name, _ := r.Context().Value(accountKey{}).(string)
		if name == "" {
			return "", keyfuncs.ErrMissing // The client gets 400. Other errors cause 500.
		}
		return name, nil
	}

	fingerprint := func(r *http.Request, body []byte) (string, error) {
		name, err := account(r)
		if err != nil {
			return "", err
		}
		rest, err := middleware.Fingerprint(r, body)
		return name + " " + rest, err
	}

	locks := memlock.New()
	sharer, err := join.For(locks)
	if err != nil {
		panic(err)
	}

	key := keyfuncs.Join(keyfuncs.Const("report"), account)
	guarded := httplock.New(locks, key, middleware.WithJoin(sharer), middleware.WithFingerprint(fingerprint), middleware.WithBufferedBody())
	report := guarded(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		name, _ := account(r)
		fmt.Fprintf(w, "the report of %s", name)
	}))

	r := httptest.NewRequest(http.MethodGet, "/report", nil)
	for _, name := range []string{"ann", ""} {
		w := httptest.NewRecorder()
		report.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), accountKey{}, name)))
		fmt.Println(w.Code, w.Header().Get(middleware.RoleHeader))
	}
	// Output:
	// 200 leader
	// 400
}
