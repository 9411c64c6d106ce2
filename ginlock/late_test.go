package ginlock_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

func webhookGuard(t *testing.T, opts ...middleware.Option) *middleware.Guard {
	verify := func(*http.Request, []byte) error { return nil }
	g, err := preset.Webhook(memlock.New(), preset.WebhookConfig{Source: "s", EventID: keyfuncs.Const("1"), Verify: verify},
		append(opts, middleware.WithObserver(new(guardtest.Events).Observe))...)
	require.NoError(t, err)
	return g
}

// deliverThreeTimes gives each delivery one second.
func deliverThreeTimes(t *testing.T, h http.Handler) {
	for range 3 {
		http.TimeoutHandler(h, time.Second, "").ServeHTTP(httptest.NewRecorder(), request(t, "POST", "/", ""))
		synctest.Sleep(time.Minute)
	}
}

func TestWebhookThatFinishesAfterATimeoutRunsOnce(t *testing.T) {
	none := func(*gin.Context) {}
	status := func(code int) gin.HandlerFunc { return func(c *gin.Context) { c.Status(code) } }
	innerGuards := map[string]func() gin.HandlerFunc{
		"one guard":     func() gin.HandlerFunc { return none },
		"plain inner":   func() gin.HandlerFunc { return ginlock.New(memlock.New(), user) },
		"joining inner": func() gin.HandlerFunc { return joining() },
	}

	for name, tt := range map[string]struct {
		before, after gin.HandlerFunc // the parts of the handler before and after the timeout
		runs          int
	}{
		"JSON":         {none, func(c *gin.Context) { c.JSON(200, gin.H{}) }, 1},
		"text":         {none, func(c *gin.Context) { c.String(200, "ok") }, 1},
		"204":          {none, status(204), 1},
		"200":          {none, status(200), 1},
		"no status":    {none, none, 3},
		"empty write":  {none, func(c *gin.Context) { _, _ = c.Writer.Write(nil) }, 1},
		"early status": {status(200), none, 3},
		"early header": {func(c *gin.Context) { c.AbortWithStatus(200) }, none, 3},
		"500":          {none, status(500), 3},
		"error":        {none, func(c *gin.Context) { _ = c.AbortWithError(200, errors.New("failed")) }, 3},
	} {
		for guards, inner := range innerGuards {
			t.Run(name+"/"+guards, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					runs := 0
					router := gin.New()
					router.POST("/", ginlock.Wrap(webhookGuard(t)), inner(), func(c *gin.Context) {
						runs++
						tt.before(c)
						time.Sleep(1500 * time.Millisecond)
						tt.after(c)
					})

					deliverThreeTimes(t, router)
					require.Equal(t, tt.runs, runs)
				})
			})
		}
	}
}

// Outside the router, gin's default status looks like a status that the handler has set.
func TestLateEmpty200OfAWrappedRouterLosesNoWebhook(t *testing.T) {
	for name, tt := range map[string]struct {
		respond gin.HandlerFunc
		runs    int
	}{
		"no status":   {func(*gin.Context) {}, 3},
		"only length": {func(c *gin.Context) { c.Header("Content-Length", "0") }, 3},
		"204":         {func(c *gin.Context) { c.Status(204) }, 1},
		"text":        {func(c *gin.Context) { c.String(200, "ok") }, 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				runs := 0
				router := gin.New()
				router.POST("/", func(c *gin.Context) {
					runs++
					<-c.Request.Context().Done()
				}, tt.respond)

				deliverThreeTimes(t, httplock.Wrap(webhookGuard(t))(router))
				require.Equal(t, tt.runs, runs)
			})
		})
	}
}

func TestLateResponseReachesTheClient(t *testing.T) {
	for name, tt := range map[string]struct {
		cause   error
		handler gin.HandlerFunc
		status  int
	}{
		"JSON":                   {lock.ErrLost, func(c *gin.Context) { c.JSON(201, gin.H{"paid": 7}) }, 201},
		"204":                    {lock.ErrLost, func(c *gin.Context) { c.Status(204) }, 204},
		"200 without a body":     {lock.ErrLost, func(c *gin.Context) { c.Status(200) }, 503},
		"204 after an interrupt": {lock.ErrInterrupted, func(c *gin.Context) { c.Status(204) }, 409},
	} {
		for guard, opts := range map[string][]middleware.Option{"plain": nil, "recording": {middleware.WithReplay(replay.New(nil, time.Minute, replay.WithUnkeyed(time.Minute)))}} {
			router := gin.New()
			lose := func(c *gin.Context) { guardtest.Lose(c.Request.Context(), tt.cause) }
			router.POST("/", ginlock.New(guardtest.NewLosable(), user, opts...), lose, tt.handler)

			w := httptest.NewRecorder()
			router.ServeHTTP(w, request(t, "POST", "/", ""))
			require.Equal(t, tt.status, w.Code, "%s, %s", name, guard)
		}
	}
}
