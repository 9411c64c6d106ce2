package quota_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// patience is the timeout for events that are expected immediately.
const patience = 5 * time.Second

// setup configures a site.
type setup struct {
	locks   *redislock.Locker // nil: locks and counters are in memory
	budget  *quota.Budget     // nil: a Budget that applies limits to each X-User
	limits  []quota.Limit
	opts    []quota.Option
	guard   []middleware.Option
	bubbled bool                            // the site runs in a bubble, on in-memory connections
	outside func(http.Handler) http.Handler // a middleware around the guard; nil: none
	handler http.HandlerFunc
}

// A site is a server whose guard has a Budget. Its key is the path.
type site struct {
	*httptest.Server              // nil in a bubble
	bubbled          *http.Client // the client in a bubble
	t                *testing.T
	locks            lock.Locker
	runs             atomic.Int32 // number of handler runs
	seen             guardtest.Events
}

func serve(t *testing.T, p setup) *site {
	t.Helper()
	s := &site{t: t, locks: memlock.New()}
	if p.locks != nil {
		s.locks = p.locks
	}
	if p.budget == nil {
		p.budget = quota.New(p.locks, keyfuncs.Header("X-User"), always(p.limits...), p.opts...)
	}

	opts := []middleware.Option{middleware.WithQuota(p.budget), middleware.WithWait(patience), middleware.WithObserver(s.seen.Observe)}
	h := httplock.New(s.locks, keyfuncs.Path, append(opts, p.guard...)...)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s.runs.Add(1)
		p.handler(w, r)
	}))
	if p.outside != nil {
		h = p.outside(h)
	}

	if p.bubbled {
		s.bubbled, _ = bubble.Serve(t, &http.Server{Handler: h})
	} else {
		s.Server = sitetest.Serve(t, h, false)
	}
	return s
}

func always(limits ...quota.Limit) func(*http.Request) []quota.Limit {
	return func(*http.Request) []quota.Limit { return limits }
}

// openLocks opens a Locker on a new Redis server.
func openLocks(t *testing.T) (*redislock.Locker, *redistest.Server) {
	t.Helper()
	server := redistest.Start(t)
	return sitetest.OpenLocks(t, server), server
}

// eachStore runs test once with Redis and once in memory.
func eachStore(t *testing.T, test func(t *testing.T, p setup)) {
	t.Run("Redis", func(t *testing.T) {
		locks, _ := openLocks(t)
		test(t, setup{locks: locks})
	})
	t.Run("memory", func(t *testing.T) { test(t, setup{}) })
}

// openLinked opens a Locker in a bubble, and closes it when the test ends.
func openLinked(t *testing.T, link *bubble.Link) *redislock.Locker {
	locks, err := redislock.New(link.Client(), redislock.WithObserver(func(context.Context, lock.Event) {}))
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, locks.Close()) })
	return locks
}

// eachStoreInABubble is like eachStore, but on a fake clock.
func eachStoreInABubble(t *testing.T, test func(t *testing.T, p setup)) {
	t.Run("Redis", func(t *testing.T) {
		bubble.Test(t, func(t *testing.T) {
			test(t, setup{locks: openLinked(t, bubble.NewStore(t, bubble.Single).NewLink()), bubbled: true})
		})
	})
	t.Run("memory", func(t *testing.T) {
		bubble.Test(t, func(t *testing.T) { test(t, setup{bubbled: true}) })
	})
}

type (
	answer struct{ sitetest.Answer }
	change = sitetest.Change
)

// These are the changes that most tests make. The path is the key.
var set, path, body = sitetest.Set, sitetest.Path, sitetest.Body

// send posts a request of the user u.
func (s *site) send(changes ...change) answer {
	if s.bubbled != nil {
		return answer{sitetest.Post(s.bubbled, "http://site.test/", changes...)}
	}
	return answer{sitetest.Post(s.Client(), s.URL+"/", changes...)}
}

// get calls send and requires a response without a transport error.
func (s *site) get(changes ...change) answer {
	s.t.Helper()
	a := s.send(changes...)
	require.NoError(s.t, a.Err)
	return a
}

// left requires that the response reports this number of remaining tokens.
func (a answer) left(t *testing.T, tokens string) {
	t.Helper()
	require.Equal(t, tokens, a.Header.Get("X-Ratelimit-Remaining-Tokens"), a.Header)
}

func requireDenied(t *testing.T, a answer, reason middleware.Reason) {
	t.Helper()
	require.NoError(t, a.Err)
	require.Equal(t, http.StatusTooManyRequests, a.StatusCode, a.Text)
	require.Contains(t, a.Text, `"reason":"`+string(reason)+`"`)
	require.NotEmpty(t, a.Header.Get("Retry-After"))
	if reason == middleware.InsufficientQuota {
		require.Equal(t, "false", a.Header.Get("X-Should-Retry"))
	}
}

// chat sets an OpenAI request body with a prompt of two tokens and the given max_tokens.
func chat(maxTokens string) change {
	return body(`{"model":"m","max_tokens":` + maxTokens + `,"messages":[{"role":"user","content":"12345678"}]}`)
}

// said returns a handler whose response reports the given total token usage.
func said(tokens string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		_, _ = io.WriteString(w, `{"object":"chat.completion","choices":[{"index":0,"message":{"role":"assistant","content":"hi"},"finish_reason":"stop"}],"usage":{"prompt_tokens":1,"completion_tokens":1,"total_tokens":`+tokens+`}}`)
	}
}

func openRedsync(t *testing.T, client redis.UniversalClient) lock.Locker {
	locks, err := redsynclock.New(client)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, locks.Close()) })
	return locks
}

func user(name string) change { return set("X-User", name) }
