package middleware_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/slots"
)

// An overloadHook fails the commands that contain its text, as an overloaded process does.
type overloadHook string

func (overloadHook) DialHook(next redis.DialHook) redis.DialHook { return next }

func (overloadHook) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return next
}

func (text overloadHook) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, cmd redis.Cmder) error {
		for _, arg := range cmd.Args() {
			if key, ok := arg.(*string); ok {
				arg = *key
			}
			if strings.Contains(fmt.Sprint(arg), string(text)) {
				return lag.ErrOverloaded
			}
		}
		return next(ctx, cmd)
	}
}

func TestOverloadSelectsNoFallback(t *testing.T) {
	t.Parallel()
	for _, keySuffix := range []string{"}:lock", "}:slots", "}:quota", "}:replay"} {
		t.Run(keySuffix[2:], func(t *testing.T) {
			var events guardtest.Events
			client := redis.NewClient(&redis.Options{Addr: redistest.Start(t).Addr()})
			defer client.Close()
			client.AddHook(overloadHook(keySuffix))
			locks, err := redislock.New(client, redislock.WithObserver(events.Observe))
			require.NoError(t, err)
			defer locks.Close()
			pool, err := slots.New(locks, slots.Config{Name: "model", Size: 1})
			require.NoError(t, err)
			user := keyfuncs.Const("user")
			limits := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Requests(10, time.Minute)} }
			guard := httplock.New(locks, user, middleware.WithObserver(events.Observe), middleware.WithFallback(memlock.New()),
				middleware.WithSlots(pool, user), middleware.WithQuota(quota.New(locks, user, limits)), middleware.WithReplay(replay.New(locks, time.Hour)))

			w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
			r.Header.Set("Idempotency-Key", "k")
			guard(http.NotFoundHandler()).ServeHTTP(w, r)

			require.Equal(t, http.StatusServiceUnavailable, w.Code)
			require.Equal(t, []lock.Unprotected{{Feature: "guard", Cause: "overloaded"}}, guardtest.Of[lock.Unprotected](&events))
			require.Empty(t, guardtest.Of[lock.BackendFailed](&events))
		})
	}
}

// A backlog is a stream whose events are always ready. It ends when another goroutine has run.
type backlog struct {
	events   int
	otherRan atomic.Bool
}

func (b *backlog) Read(p []byte) (int, error) {
	if b.events == 0 {
		go b.otherRan.Store(true)
	}
	if b.otherRan.Load() {
		return 0, io.EOF
	}
	b.events++
	for start := time.Now(); time.Since(start) < 50*time.Microsecond; { // the cost of parsing an event
	}
	return copy(p, "data: x\n\n"), nil
}

// A copyingRecorder implements io.ReaderFrom, as the writer of net/http does.
type copyingRecorder struct{ *httptest.ResponseRecorder }

func (w copyingRecorder) ReadFrom(src io.Reader) (int64, error) {
	return io.Copy(w.ResponseRecorder, src)
}

func TestHandlerWithABacklogYieldsTheProcessor(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	for range 1000 { // A handler's time slice shrinks with the number of goroutines.
		go func() { <-t.Context().Done() }()
	}
	var stream *backlog
	relay := func(w http.ResponseWriter, _ *http.Request) { _, _ = io.Copy(w, stream) }
	key := keyfuncs.Const("key")
	plain, router := httplock.New(memlock.New(), key)(http.HandlerFunc(relay)), gin.New()
	router.POST("/", ginlock.New(memlock.New(), key), gin.WrapF(relay))
	for name, c := range map[string]struct {
		handler http.Handler
		client  http.ResponseWriter
	}{
		"Write":    {plain, httptest.NewRecorder()},
		"ReadFrom": {plain, copyingRecorder{httptest.NewRecorder()}},
		"gin":      {router, httptest.NewRecorder()},
	} {
		t.Run(name, func(t *testing.T) {
			stream = new(backlog)
			c.handler.ServeHTTP(c.client, httptest.NewRequest(http.MethodPost, "/", nil))
			require.Less(t, stream.events, 50, "the scheduler alone preempts a handler after 200 events")
		})
	}
}
