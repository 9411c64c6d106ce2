package middleware_test

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// stopsWithin is the timeout for a handler to start or to stop.
const stopsWithin = 5 * time.Second

// A stoppable is a handler that reports each start. It runs until its context is cancelled or the
// test calls end.
type stoppable struct {
	t       *testing.T
	running atomic.Int32
	began   chan string // request bodies of the started handlers
	over    chan struct{}
	end     func() // closes over
}

func (h *stoppable) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	assert.EqualValues(h.t, 1, h.running.Add(1), "concurrent handlers")
	defer h.running.Add(-1)

	body, _ := io.ReadAll(r.Body)
	if r.Header.Get("X-Writes") != "" {
		_, _ = w.Write(body)
		_ = http.NewResponseController(w).Flush()
	}

	select {
	case h.began <- string(body):
	case <-h.over:
	}
	select {
	case <-r.Context().Done():
	case <-h.over:
		_, _ = io.WriteString(w, " is done")
	}
}

func newStoppable(t *testing.T) *stoppable {
	h := &stoppable{t: t, began: make(chan string), over: make(chan struct{})}
	h.end = sync.OnceFunc(func() { close(h.over) })
	return h
}

// until returns a handler that runs h and then does not return before stops is closed.
func (h *stoppable) until(stops <-chan struct{}) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h.ServeHTTP(w, r)
		select {
		case <-stops:
		case <-h.over:
		}
	})
}

// awaitStart waits until the handler starts for a request with this body.
func (h *stoppable) awaitStart(body string) {
	h.t.Helper()
	select {
	case started := <-h.began:
		require.Equal(h.t, body, started)
	case <-time.After(stopsWithin):
		require.FailNow(h.t, "the handler did not start", body)
	}
}

// A redisOpener returns a new Locker on the same Redis for each call.
type redisOpener func() *redislock.Locker

func realRedis(t *testing.T) redisOpener {
	server := redistest.Start(t)
	return func() *redislock.Locker { return sitetest.OpenLocks(t, server) }
}

func redisInBubble(t *testing.T) redisOpener {
	store := bubble.NewStore(t, bubble.Single)
	return func() *redislock.Locker { return sitetest.OpenLinkedLocks(t, store.NewLink()) }
}

// servers starts n servers whose requests interrupt each other. The TTL is so long that a renewal
// would deliver an interrupt too late for the test.
func (h *stoppable) servers(open redisOpener, n int, handler http.Handler, grace time.Duration, opts ...middleware.Option) (pods []*httptest.Server) {
	t := h.t
	for range n {
		locks := open()
		own := append([]middleware.Option{middleware.WithInterrupt(grace), middleware.WithJoin(join.New(locks)), middleware.WithTTL(time.Minute)}, opts...)
		g, err := middleware.NewGuard(locks, user, own...)
		require.NoError(t, err)
		pods = append(pods, h.server(g, handler))
	}
	return pods
}

// server starts a server. Its cleanup ends the handlers first, so that a failed test does not hang.
func (h *stoppable) server(g *middleware.Guard, handler http.Handler) *httptest.Server {
	s := serve(h.t, http1, wrap(g, handler.ServeHTTP))
	h.t.Cleanup(h.end)
	return s
}

type outcome struct {
	status int
	body   string
	err    error
}

func (o outcome) survived() bool { return o.err == nil && o.status == http.StatusOK }

func sendTo(ctx context.Context, pod *httptest.Server, body string, writes bool) <-chan outcome {
	result := make(chan outcome, 1)
	go func() {
		ctx, cancel := context.WithTimeout(ctx, 4*stopsWithin)
		defer cancel()

		changes := []sitetest.Change{sitetest.Context(ctx), sitetest.Set("X-User-ID", "u1"), sitetest.Body(body)}
		if writes {
			changes = append(changes, sitetest.Set("X-Writes", "yes"))
		}

		resp := sitetest.Post(pod.Client(), pod.URL, changes...)
		if resp.Response == nil {
			result <- outcome{err: resp.Err}
			return
		}
		result <- outcome{resp.StatusCode, resp.Text, resp.Err}
	}()
	return result
}

// Each request interrupts the previous one, in any process. The interrupted client sees a failure,
// and handlers never overlap.
func TestEachRequestInterruptsThePreviousOne(t *testing.T) {
	h := newStoppable(t)
	pods := h.servers(realRedis(t), 3, h, stopsWithin)

	var before <-chan outcome
	for i := range testkit.Size(100, 1000) {
		body := fmt.Sprint("message ", i)
		writes := i%2 == 0
		now := sendTo(t.Context(), pods[rand.N(len(pods))], body, writes)
		h.awaitStart(body)

		if before != nil {
			got := <-before
			if writes { // the previous request wrote nothing
				require.Equal(t, http.StatusConflict, got.status, "%v", got)
			} else {
				require.Error(t, got.err, "%v", got)
			}
		}
		before = now
	}

	h.end()
	require.True(t, (<-before).survived())
}

func TestNewRequestIsRejectedIfTheHandlerIgnoresTheInterrupt(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const grace = 300 * time.Millisecond
		h := newStoppable(t)
		stubborn := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			h.ServeHTTP(w, r.WithContext(context.WithoutCancel(r.Context())))
		})
		pods := h.servers(redisInBubble(t), 2, stubborn, grace)

		first := sendTo(t.Context(), pods[0], "first", false)
		h.awaitStart("first")

		start := time.Now()
		got := <-sendTo(t.Context(), pods[1], "second", false)
		assert.Equal(t, http.StatusTooManyRequests, got.status)
		assert.Equal(t, grace, time.Since(start))

		h.end()
		<-first
	})
}

// Without a Sharer, an equal request waits for the key.
func TestEqualRequestsDoNotInterruptEachOther(t *testing.T) {
	for _, locks := range []string{"memlock", "redislock"} {
		t.Run(locks, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				h := newStoppable(t)
				var l lock.Locker = memlock.New()
				if locks == "redislock" {
					l = redisInBubble(t)()
				}
				g, err := middleware.NewGuard(l, user, middleware.WithInterrupt(stopsWithin), middleware.WithWait(stopsWithin))
				require.NoError(t, err)
				pod := h.server(g, h)

				first := sendTo(t.Context(), pod, "hello", false)
				h.awaitStart("hello")

				equal := sendTo(t.Context(), pod, "hello", false)
				select {
				case <-equal:
					require.FailNow(t, "the equal request did not wait")
				case started := <-h.began:
					require.FailNow(t, "two handlers are running", started)
				case <-time.After(300 * time.Millisecond):
				}

				another := sendTo(t.Context(), pod, "other", false)
				require.Equal(t, http.StatusConflict, (<-first).status)
				require.Eventually(t, func() bool { // the equal request can start first, and is then interrupted too
					select {
					case started := <-h.began:
						return started == "other"
					default:
						return false
					}
				}, stopsWithin, time.Millisecond)
				require.Contains(t, []int{http.StatusConflict, 0}, statusNow(equal))

				h.end()
				require.True(t, (<-another).survived())
			})
		})
	}
}

// statusNow returns the status of the response, or 0 if no response has arrived.
func statusNow(result <-chan outcome) int {
	select {
	case o := <-result:
		return o.status
	default:
		return 0
	}
}

// A request whose body cannot be buffered is not equal to any other request.
func TestRequestsWithUnbufferedBodiesInterruptEachOther(t *testing.T) {
	h := newStoppable(t)
	pods := h.servers(realRedis(t), 2, h, stopsWithin, middleware.WithMaxBody(4))
	first := sendTo(t.Context(), pods[0], "too long", false)
	h.awaitStart("too long")
	second := sendTo(t.Context(), pods[1], "too long", false)
	h.awaitStart("too long")
	require.Equal(t, http.StatusConflict, (<-first).status)
	h.end()
	require.True(t, (<-second).survived())
}

// Several requests arrive while a handler is stopping. The older ones get 409 without running.
func TestOnlyTheNewestInterruptingRequestRuns(t *testing.T) {
	h := newStoppable(t)
	stops := make(chan struct{})
	slow := h.until(stops)
	pods := h.servers(realRedis(t), 3, slow, stopsWithin)

	first := sendTo(t.Context(), pods[0], "0", false)
	h.awaitStart("0")
	second := sendTo(t.Context(), pods[1], "1", false)
	require.Eventually(t, func() bool { return h.running.Load() == 0 }, stopsWithin, time.Millisecond) // the first handler was interrupted

	third := sendTo(t.Context(), pods[2], "2", false)
	require.Equal(t, http.StatusConflict, (<-second).status)

	close(stops)
	require.Equal(t, http.StatusConflict, (<-first).status)
	h.awaitStart("2")

	h.end()
	require.True(t, (<-third).survived())
}

// Equal requests wait for each other, but a newer, different request still interrupts them. A
// waiting request that was interrupted does not run its handler.
func TestNewestRequestRunsWhenSomeRequestsAreEqual(t *testing.T) {
	for _, redis := range []bool{false, true} {
		for _, bodies := range [][3]string{{"a", "a", "b"}, {"a", "b", "a"}, {"a", "b", "c"}} {
			t.Run(fmt.Sprint(bodies, redis), func(t *testing.T) {
				h := newStoppable(t)
				stops := make(chan struct{})
				slow := h.until(stops)
				var l lock.Locker = memlock.New()
				awaitQueued := func(n int) { awaitWaiting(t, l, n) }
				if redis {
					server := redistest.Start(t)
					l, awaitQueued = sitetest.OpenLocks(t, server), watchQueue(t, server)
				}

				g, err := middleware.NewGuard(l, user, middleware.WithInterrupt(stopsWithin), middleware.WithWait(stopsWithin))
				require.NoError(t, err)
				pod := h.server(g, slow)

				var result [3]<-chan outcome
				for i, body := range bodies {
					result[i] = sendTo(t.Context(), pod, body, false)
					if i == 0 {
						h.awaitStart(body)
					} else {
						awaitQueued(i)
					}
				}
				require.Eventually(t, func() bool { return h.running.Load() == 0 }, stopsWithin, time.Millisecond, "the first handler must have been interrupted")

				close(stops)
				require.Equal(t, http.StatusConflict, (<-result[0]).status)
				require.Equal(t, http.StatusConflict, (<-result[1]).status)
				h.awaitStart(bodies[2])

				h.end()
				require.True(t, (<-result[2]).survived())
			})
		}
	}
}

// watchQueue returns a function that waits until n requests have entered the queue of user u1 in
// Redis. The count includes requests that have left, because an interrupted request leaves immediately.
func watchQueue(t *testing.T, server *redistest.Server) func(n int) {
	client, seen := server.Client(), make(map[string]bool)
	return func(n int) {
		require.Eventually(t, func() bool {
			for _, token := range client.ZRange(t.Context(), "reqlock:{u1}:queue", 0, -1).Val() {
				seen[token] = true
			}
			return len(seen) >= n
		}, stopsWithin, time.Millisecond, "%d requests in the queue", n)
	}
}
