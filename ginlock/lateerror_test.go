package ginlock_test

import (
	"io"
	"net/http"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/replay"
)

func TestDenialReplacesTheErrorOfAStoppedHandler(t *testing.T) {
	type adapter func(guards []*middleware.Guard, stop func(*http.Request)) http.Handler
	withGin := func(fail gin.HandlerFunc) adapter {
		return func(guards []*middleware.Guard, stop func(*http.Request)) http.Handler {
			router := gin.New()
			for _, g := range guards {
				router.Use(ginlock.Wrap(g))
			}
			router.POST("/", func(c *gin.Context) { stop(c.Request) }, fail)
			return router
		}
	}
	adapters := map[string]adapter{
		"gin": withGin(func(c *gin.Context) {
			c.JSON(http.StatusInternalServerError, gin.H{"error": "try again"})
			c.Writer.Flush()
		}),
		"gin without a body": withGin(func(c *gin.Context) { c.AbortWithStatus(http.StatusInternalServerError) }),
		"net/http": func(guards []*middleware.Guard, stop func(*http.Request)) http.Handler {
			var h http.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				stop(r)
				http.Error(w, "try again", http.StatusInternalServerError)
				w.(http.Flusher).Flush()
			})
			for i := range guards {
				h = httplock.Wrap(guards[len(guards)-1-i])(h)
			}
			return h
		},
	}
	maxHold := middleware.WithMaxHold(50 * time.Millisecond)
	for adapter, handler := range adapters {
		recorded := func() middleware.Option { return middleware.WithReplay(replay.New(nil, time.Hour)) }
		for name, c := range map[string]struct {
			guards [][]middleware.Option // outermost first
			cause  error                 // nil if the handler waits for WithMaxHold
			status int
			reason middleware.Reason
		}{
			"WithMaxHold": {[][]middleware.Option{{maxHold}}, nil, 504, middleware.MaxHold},
			"recorded":    {[][]middleware.Option{{maxHold, recorded()}}, nil, 504, middleware.MaxHold},
			"shared":      {[][]middleware.Option{{maxHold, middleware.WithJoin(join.New(nil))}}, nil, 504, middleware.MaxHold},
			"outer guard": {[][]middleware.Option{{maxHold}, nil}, nil, 504, middleware.MaxHold},
			"inner guard": {[][]middleware.Option{nil, {maxHold}}, nil, 504, middleware.MaxHold},
			"lost lease":  {[][]middleware.Option{nil}, lock.ErrExpired, 503, middleware.Lost},
			"outer lease": {[][]middleware.Option{nil, {recorded()}}, lock.ErrExpired, 503, middleware.Lost},
			"interrupt":   {[][]middleware.Option{{recorded()}}, lock.ErrInterrupted, 409, middleware.Interrupted},
		} {
			t.Run(adapter+"/"+name, func(t *testing.T) {
				var guards []*middleware.Guard
				var events guardtest.Events
				locks := guardtest.NewLosable()
				for _, opts := range c.guards {
					g, err := middleware.NewGuard(locks, keyfuncs.Path, append(opts, middleware.WithObserver(events.Observe))...)
					require.NoError(t, err)
					guards = append(guards, g)
				}
				srv := serve(t, false, handler(guards, func(r *http.Request) {
					if c.cause != nil {
						guardtest.Lose(r.Context(), c.cause)
					}
					<-r.Context().Done()
				}))
				r := request(t, http.MethodPost, srv.URL, "")
				r.Header.Set("Idempotency-Key", "a")
				resp, err := srv.Client().Do(r)
				require.NoError(t, err)
				defer resp.Body.Close()
				body, err := io.ReadAll(resp.Body)
				require.NoError(t, err)
				assert.Equal(t, c.status, resp.StatusCode)
				assert.Contains(t, string(body), c.reason)
				assert.NotContains(t, string(body), "try again")
				assert.Empty(t, guardtest.Of[lock.Degraded](&events))
			})
		}
	}
}
