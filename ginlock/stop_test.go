package ginlock_test

import (
	"context"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/resume"
)

func TestStopLogsNoHeaders(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(){
		"handler returns": func() {},
		"handler aborts":  func() { panic(http.ErrAbortHandler) },
	} {
		t.Run(name, func(t *testing.T) {
			g, err := middleware.NewGuard(memlock.New(), user, middleware.WithResume(resume.New(nil), user))
			require.NoError(t, err)
			var logged strings.Builder
			router := gin.New()
			router.Use(func(c *gin.Context) {
				c.Next()
				assert.Equal(t, "192.0.2.7", c.ClientIP(), "the address in the access log")
			}, gin.RecoveryWithWriter(&logged))
			router.GET("/", ginlock.Resume(g))
			router.POST("/", ginlock.Wrap(g), func(c *gin.Context) {
				c.SSEvent("", "half")
				c.Writer.Flush()
				<-c.Request.Context().Done()
				end()
			})
			srv := serve(t, false, router)
			var bodies []io.Reader
			for _, method := range []string{http.MethodPost, http.MethodGet} {
				r := request(t, method, srv.URL, "")
				r.Header.Set("Cookie", "session=secret")
				r.Header.Set("X-Api-Key", "secret")
				r.Header.Set("X-Forwarded-For", "192.0.2.7")
				resp, err := srv.Client().Do(r)
				require.NoError(t, err)
				defer resp.Body.Close()
				bodies = append(bodies, resp.Body)
			}
			_, err = g.Interrupt(t.Context(), "u1")
			require.NoError(t, err)
			for _, body := range bodies {
				_, err := io.ReadAll(body)
				assert.Error(t, err)
			}
			srv.Close()
			assert.NotContains(t, logged.String(), "secret")
		})
	}
}

func TestStreamEndsUnderAPlainGuard(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*memlock.Locker, *http.Response){
		"stop":       func(locks *memlock.Locker, _ *http.Response) { _, _ = locks.Interrupt(t.Context(), "u1") },
		"disconnect": func(_ *memlock.Locker, resp *http.Response) { _ = resp.Body.Close() },
	} {
		t.Run(name, func(t *testing.T) {
			locks, endedEarly := memlock.New(), make(chan bool, 1)
			router := gin.New()
			// c.Stream must notice a disconnect even if the context does not.
			router.Use(func(c *gin.Context) { c.Request = c.Request.WithContext(context.WithoutCancel(c.Request.Context())) })
			router.POST("/", ginlock.New(locks, user), func(c *gin.Context) {
				deadline := time.Now().Add(10 * time.Second)
				endedEarly <- c.Stream(func(io.Writer) bool {
					c.SSEvent("", "token")
					time.Sleep(time.Millisecond)
					return time.Now().Before(deadline)
				})
			})
			srv := serve(t, false, router)
			resp, err := srv.Client().Do(request(t, http.MethodPost, srv.URL, ""))
			require.NoError(t, err)
			defer resp.Body.Close()
			end(locks, resp)
			assert.True(t, <-endedEarly)
		})
	}
}
