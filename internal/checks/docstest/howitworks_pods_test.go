package docstest_test

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// This file has the pods on which the tests of docs/how-it-works.md and docs/reference/presets.md run.

// newComparedGuard returns the guard of a column of the page's table. The path is its resource.
func newComparedGuard(column string, locks lock.Locker) (*middleware.Guard, error) {
	user := keyfuncs.Header("X-User")
	quiet := middleware.WithObserver(ignoreEvent)
	switch column {
	case "Plain guard":
		return middleware.NewGuard(locks, keyfuncs.Path, quiet)
	case "DoubleClick":
		return preset.DoubleClick(locks, preset.DoubleClickConfig{User: user, Resource: keyfuncs.Path}, quiet)
	case "Payments":
		return preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: keyfuncs.Path}, quiet)
	case "Chat":
		return preset.Chat(locks, preset.ChatConfig{User: user, Session: keyfuncs.Path}, quiet)
	case "Webhook":
		verify := func(*http.Request, []byte) error { return nil }
		return preset.Webhook(locks, preset.WebhookConfig{Source: "bank", EventID: keyfuncs.Path, Verify: verify}, quiet)
	}
	return nil, fmt.Errorf("no guard for the column %q", column)
}

func ignoreEvent(context.Context, lock.Event) {}

// A comparedService is a set of pods that have the same guard and share one Redis. It runs in a bubble.
type comparedService struct {
	t      *testing.T
	column string
	store  *bubble.Store
}

func newComparedService(t *testing.T, column string) comparedService {
	return comparedService{t: t, column: column, store: bubble.NewStore(t, bubble.Single)}
}

type comparedPod struct {
	server *httptest.Server
	link   *bubble.Link // connection to Redis
	locks  *redislock.Locker
	runs   atomic.Int32
	keyed  bool // whether requests have an Idempotency-Key by default
}

// startPod starts a pod that guards handler for POST requests, and resumes streams for GET requests.
func (s comparedService) startPod(handler http.HandlerFunc) *comparedPod {
	pod := &comparedPod{link: s.store.NewLink(), keyed: s.column != "DoubleClick"}
	locks, err := redislock.New(pod.link.Client(), redislock.WithObserver(ignoreEvent))
	require.NoError(s.t, err)
	guard, err := newComparedGuard(s.column, locks)
	require.NoError(s.t, err)

	counted := func(w http.ResponseWriter, r *http.Request) {
		pod.runs.Add(1)
		handler(w, r)
	}
	mux := http.NewServeMux()
	mux.Handle("POST /", httplock.Wrap(guard)(http.HandlerFunc(counted)))
	mux.HandleFunc("GET /", guard.Resume)
	pod.locks, pod.server = locks, sitetest.Serve(s.t, mux, false)
	// Close cancels the handlers before the server waits for them. It can fail on a crashed pod.
	s.t.Cleanup(func() { _ = locks.Close() })
	return pod
}

// post sends the same request on each call, unless changes alter it.
func (pod *comparedPod) post(changes ...sitetest.Change) sitetest.Answer {
	if pod.keyed {
		changes = append([]sitetest.Change{sitetest.Set("Idempotency-Key", "first")}, changes...)
	}
	return sitetest.Post(pod.server.Client(), pod.server.URL, changes...)
}

// postInBackground returns when the request has started its handler or is waiting.
func (pod *comparedPod) postInBackground(changes ...sitetest.Change) <-chan sitetest.Answer {
	answer := make(chan sitetest.Answer, 1)
	go func() { answer <- pod.post(changes...) }()
	synctest.Wait()
	return answer
}

// crash disconnects the pod from Redis and from its clients.
func (pod *comparedPod) crash() {
	pod.link.Refuse()
	pod.link.Cut()
	pod.server.CloseClientConnections()
}

// outcome sends a request, and describes its result in the words of the table.
func (pod *comparedPod) outcome(changes ...sitetest.Change) string {
	before := pod.runs.Load()
	answer := pod.post(changes...)
	switch {
	case answer.Err != nil:
		return answer.Err.Error()
	case pod.runs.Load() > before:
		return "runs"
	case answer.Header.Get(replay.ReplayedHeader) == "true":
		return "replay"
	case answer.Header.Get("X-Reqlock") == "joined":
		return "follows"
	}
	reason := cmp.Or(gjson.Get(answer.Text, "reason").Str, gjson.Get(answer.Text, "error.code").Str)
	return fmt.Sprint(answer.StatusCode, " ", reason)
}

func respondWith(status int) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(status) }
}

// workFor returns a handler that responds with 201 after d, unless it is cancelled first.
func workFor(d time.Duration) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		select {
		case <-time.After(d):
			w.WriteHeader(http.StatusCreated)
		case <-r.Context().Done():
		}
	}
}
