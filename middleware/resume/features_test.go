package resume_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/resume"
)

func TestEqualRequestJoinsAHandlerWithoutClients(t *testing.T) {
	t.Parallel()
	s := setup{redis: redistest.Start(t).Client(), join: true}
	a, b := s.start(t), s.start(t)
	_, id := a.abandon()
	for _, p := range []*pod{a, b} {
		retry := p.send(http.MethodPost)
		assert.Equal(t, id, retry.expect("1"))
		assert.Equal(t, "joined", retry.resp.Header.Get(middleware.RoleHeader))
		retry.disconnect()
	}
}

func TestReplayHasTheSameIDs(t *testing.T) {
	t.Parallel()
	for _, header := range [][]string{nil, {"Idempotency-Key", "k"}} {
		recorder := replay.New(nil, time.Hour, replay.WithUnkeyed(time.Minute))
		p := setup{guard: []middleware.Option{middleware.WithReplay(recorder)}}.start(t)
		handler, id := p.abandon(header...)
		handler.emit("2", "3", "4")
		handler.end()
		retry := p.send(http.MethodPost, header...)
		assert.Equal(t, id, retry.expect("1"))
		assert.Equal(t, p.get(id).rest(), retry.rest())
	}
}

func TestQuotaIsChargedOnce(t *testing.T) {
	t.Parallel()
	settled := make(chan int64, 10)
	budget := quota.New(nil, user, func(*http.Request) []quota.Limit {
		return []quota.Limit{quota.Requests(1, time.Hour), quota.Tokens(1e6, time.Hour)}
	})
	p := setup{guard: []middleware.Option{middleware.WithQuota(budget), middleware.WithObserver(func(_ context.Context, e lock.Event) {
		if e, ok := e.(lock.Settled); ok {
			settled <- e.Tokens
		}
	})}}.start(t)

	const usage = `{"object":"chat.completion.chunk","choices":[],"usage":{"prompt_tokens":3,"completion_tokens":4,"total_tokens":7}}`
	handler, id := p.abandon()
	handler.emit(usage, "[DONE]")
	p.get(id).expect(usage, "[DONE]")
	handler.end()
	assert.EqualValues(t, 7, receive(t, settled))
	assert.Empty(t, settled)
}

func TestResumedClientGetsAnErrorEventAfterAnInterrupt(t *testing.T) {
	t.Parallel()
	// With this TTL, the interrupt cannot arrive through a renewal.
	s := setup{redis: redistest.Start(t).Client(), guard: []middleware.Option{middleware.WithTTL(6 * patience)}}
	a, b := s.start(t), s.start(t)
	handler, id := a.abandon()
	reader := b.get("")
	reader.expect("1")

	stopped, err := b.guard.Interrupt(t.Context(), "c")
	require.NoError(t, err)
	require.True(t, stopped)
	receive(t, handler.ctx.Done())
	handler.emit("stopped")
	handler.end()

	for _, c := range []*client{reader, b.get(id)} {
		c.expect("stopped")
		assert.Equal(t, http.StatusGone, b.get(c.expectError(middleware.Interrupted)).status())
	}
}

func TestResumeWorksWithGin(t *testing.T) {
	t.Parallel()
	g, err := middleware.NewGuard(memlock.New(), key, middleware.WithResume(resume.New(nil), ginlock.Value("user")))
	require.NoError(t, err)

	words, left := make(chan string, 3), make(chan struct{})
	gin.SetMode(gin.TestMode)
	router := gin.New()
	router.Use(gin.RecoveryWithWriter(io.Discard), func(c *gin.Context) { c.Set("user", c.GetHeader("User")) })
	router.GET("/", ginlock.Resume(g))
	watch := func(c *gin.Context) { context.AfterFunc(c.Request.Context(), func() { close(left) }) }
	router.POST("/", watch, ginlock.Wrap(g), func(c *gin.Context) {
		c.Stream(func(io.Writer) bool {
			word, ok := <-words
			if word == "panic" {
				panic("the handler failed")
			}
			c.SSEvent("word", word)
			return ok
		})
	})

	p := &pod{t: t, server: httptest.NewServer(router)}
	t.Cleanup(p.server.Close)
	defer close(words)

	assert.Equal(t, http.StatusNoContent, p.get("").status())

	first := p.send(http.MethodPost)
	words <- "1"
	id := first.expect("1")
	first.disconnect()
	receive(t, left)

	words <- "2"
	words <- "3"
	reader := p.get(id)
	reader.expect("2", "3")

	words <- "panic"
	reader.expectError(middleware.Failed)
}

// A panickingLog is an application's Resumer that overrides one method of the Log.
type panickingLog struct{ *resume.Log }

func (panickingLog) Open(context.Context, middleware.Stream) (middleware.StreamLog, error) {
	panic("Open failed")
}

func TestPanicInAnOverriddenOpenEndsOnlyItsRequest(t *testing.T) {
	locks := memlock.New()
	log, err := resume.For(locks)
	require.NoError(t, err)
	g, err := middleware.NewGuard(locks, keyfuncs.Const("c"), middleware.WithResume(panickingLog{log}, keyfuncs.Const("ann")))
	require.NoError(t, err)
	assert.PanicsWithValue(t, "Open failed", func() {
		g.Serve(httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil), http.NotFoundHandler())
	})
	lease, err := locks.Acquire(t.Context(), "c", lock.Options{})
	require.NoError(t, err)
	require.NoError(t, lease.Release(t.Context()))
}
