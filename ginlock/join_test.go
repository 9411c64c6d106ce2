package ginlock_test

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestFollowersRunOnlyOuterMiddleware(t *testing.T) {
	g := newGate()
	var outer, later atomic.Int32
	router := gin.New()
	router.POST("/", func(c *gin.Context) {
		c.Next()
		outer.Add(1)
		assert.Equal(t, c.Writer.Header().Get("X-Reqlock") == "joined", c.IsAborted())
	}, joining(), g.pass, func(c *gin.Context) {
		c.JSON(http.StatusOK, gin.H{"run": g.runs.Load()})
	}, func(*gin.Context) { later.Add(1) })
	srv := sitetest.Serve(t, router, false)

	answers := sendTogether(t, srv, g, 50, "POST", sitetest.Body(`{"prompt":"hello"}`))
	srv.Close()
	requireRoles(t, answers)
	for _, a := range answers {
		require.Equal(t, `{"run":1}`, a.Text)
	}
	require.EqualValues(t, 1, later.Load())
	require.EqualValues(t, 50, outer.Load())
}

func TestFollowersGetEachEventAsItIsWritten(t *testing.T) {
	for _, p := range protocols {
		t.Run(p.name, func(t *testing.T) {
			g := newGate()
			next := make(chan int, 1)
			finish := sync.OnceFunc(func() { close(next) })
			defer finish()

			router := gin.New()
			router.POST("/", joining(), g.pass, func(c *gin.Context) {
				c.Stream(func(io.Writer) bool {
					i, ok := <-next
					if ok {
						c.SSEvent("token", i)
					}
					return ok
				})
			})
			srv := sitetest.Serve(t, router, p.http2)
			srv.Client().Timeout = testkit.LongTimeout

			clients := make(chan *bufio.Scanner, 3)
			for range cap(clients) {
				go func() {
					resp, err := srv.Client().Do(request(t, "POST", srv.URL, ""))
					if !assert.NoError(t, err) {
						clients <- bufio.NewScanner(strings.NewReader(""))
						return
					}
					t.Cleanup(func() { resp.Body.Close() })
					clients <- bufio.NewScanner(resp.Body)
				}()
			}
			awaitFollowers(t, cap(clients)-1)

			close(g.open)
			next <- 0
			var all []*bufio.Scanner
			for range cap(clients) {
				all = append(all, receive(t, clients, "the response header"))
			}

			for i := range 5 {
				if i > 0 {
					next <- i
				}
				for _, client := range all { // before the handler writes the next event
					for _, want := range []string{"event:token", fmt.Sprint("data:", i), ""} {
						require.True(t, client.Scan(), "event %d did not arrive", i)
						require.Equal(t, want, client.Text())
					}
				}
			}

			finish()
			for _, client := range all {
				require.False(t, client.Scan())
				require.NoError(t, client.Err())
			}
		})
	}
}

// renderErrors writes a response for the errors of inner handlers, like gin.ErrorLogger.
func renderErrors(c *gin.Context) {
	c.Next()
	if len(c.Errors) > 0 && c.Writer.Size() <= 0 {
		c.JSON(-1, gin.H{"error": c.Errors.Last().Error(), "id": c.GetHeader("X-Request-Id")})
	}
}

// Each request runs the handler under the lock, and gets its own response.
func TestResponseOfOuterMiddlewareIsNotShared(t *testing.T) {
	tests := []struct {
		name   string
		h      gin.HandlerFunc
		status int
		body   string // format with the request's ID
	}{
		{"error", func(c *gin.Context) { _ = c.Error(io.EOF) }, 200, `{"error":"EOF","id":"%d"}`},
		{"error, status set", func(c *gin.Context) { _ = c.Error(io.EOF); c.Status(502) }, 502, `{"error":"EOF","id":"%d"}`},
		{"AbortWithError", func(c *gin.Context) { c.Header("X-Inner", "1"); _ = c.AbortWithError(502, io.EOF) }, 502, `{"error":"EOF","id":"%d"}`},
		{"the calls of gin.Recovery", func(c *gin.Context) { _ = c.Error(io.EOF); c.AbortWithStatus(500) }, 500, `{"error":"EOF","id":"%d"}`},
		{"Bind", func(c *gin.Context) { _ = c.BindJSON(&struct{}{}) }, 400, `{"error":"EOF","id":"%d"}`},
		{"value", func(c *gin.Context) { c.Set("result", c.GetHeader("X-Request-Id")) }, 200, `{"result":"%d"}`},
	}

	for _, tt := range tests {
		for _, p := range protocols {
			t.Run(tt.name+"/"+p.name, func(t *testing.T) {
				g := newGate()
				var running atomic.Int32
				router := gin.New()
				router.POST("/", func(c *gin.Context) {
					c.Next()
					if result, ok := c.Get("result"); ok {
						c.JSON(http.StatusOK, gin.H{"result": result})
					}
				}, renderErrors, joining(), g.pass, func(c *gin.Context) {
					assert.EqualValues(t, 1, running.Add(1))
					tt.h(c)
					running.Add(-1)
				})
				srv := sitetest.Serve(t, router, p.http2)

				answers := sendTogether(t, srv, g, 4, "POST")
				for i, a := range answers {
					require.NoError(t, a.Err)
					require.NotEqual(t, "joined", role(a))
					require.Equal(t, tt.status, a.StatusCode)
					require.Equal(t, fmt.Sprintf(tt.body, i), a.Text)
				}
				require.EqualValues(t, 4, g.runs.Load())
			})
		}
	}
}

// Two users share a key, and only a gin value distinguishes them. With the default fingerprint, the
// second user gets the response of the first.
func TestFingerprintCanIncludeAGinValue(t *testing.T) {
	byUser := middleware.WithFingerprint(func(r *http.Request, body []byte) (string, error) {
		name, err := ginlock.Value("user")(r)
		if err != nil {
			return "", err
		}
		rest, err := middleware.Fingerprint(r, body)
		return name + " " + rest, err
	})

	for _, custom := range []bool{true, false} {
		t.Run(fmt.Sprint("custom=", custom), func(t *testing.T) {
			guard, want := joining(), []string{"alice", "alice"}
			if custom {
				guard, want = joining(byUser), []string{"alice", "bob"}
			}

			g := newGate()
			open := sync.OnceFunc(func() { close(g.open) })
			defer open()
			router := gin.New()
			router.POST("/", func(c *gin.Context) { c.Set("user", c.GetHeader("X-Request-Id")) },
				guard, g.pass, func(c *gin.Context) { c.String(http.StatusOK, c.GetString("user")) })
			srv := sitetest.Serve(t, router, false)
			bodies := make(chan string, 2)
			post := func(name string) { bodies <- send(t, srv, "POST", sitetest.Body("hello"), requestID(name)).Text }

			go post("alice")
			receive(t, g.inside, "the first handler")
			go post("bob")
			if custom {
				awaitFrames(t, "join.(*viewer).lead(", 2)
			} else {
				awaitFollowers(t, 1)
			}

			open()
			require.ElementsMatch(t, want, []string{receive(t, bodies, "a response"), receive(t, bodies, "a response")})
		})
	}
}

func TestOnlyTheOuterGuardSharesAndSetsTheRole(t *testing.T) {
	for _, tt := range []struct {
		name  string
		inner lock.Locker // nil: the Locker of the outer guard
	}{{"same Locker", nil}, {"another Locker", memlock.New()}} {
		for _, private := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/private=%t", tt.name, private), func(t *testing.T) {
				g := newGate()
				sharer := middleware.WithJoin(join.New(nil))
				locks := lock.Locker(memlock.New())
				inner := tt.inner
				if inner == nil {
					inner = locks
				}

				router := gin.New()
				outside := router.Group("/", ginlock.New(locks, user, sharer, middleware.WithWait(30*time.Second)))
				outside.Group("/", ginlock.New(inner, user, sharer, middleware.WithWait(30*time.Second))).
					POST("/", g.pass, func(c *gin.Context) {
						if private {
							c.SetCookie("a", "b", 1, "/", "", false, false)
						}
						c.String(http.StatusOK, "run")
					})
				srv := sitetest.Serve(t, router, false)

				start := time.Now()
				answers := sendTogether(t, srv, g, 4, "POST")
				require.Less(t, time.Since(start), 10*time.Second)
				if private {
					require.EqualValues(t, 4, g.runs.Load())
					require.Equal(t, "leader", role(answers[0]))
				} else {
					requireRoles(t, answers)
				}
				for _, a := range answers {
					require.Equal(t, "run", a.Text)
				}
			})
		}
	}
}

// A request that holds the outer key must not follow, in the inner guard, a request that waits for
// that key.
func TestNestedGuardsDoNotDeadlock(t *testing.T) {
	g := newGate()
	sharer, wait := middleware.WithJoin(join.New(nil)), middleware.WithWait(20*time.Second)
	between, resume := make(chan struct{}, 9), make(chan struct{})
	router := gin.New()
	router.POST("/", ginlock.New(memlock.New(), user, sharer, wait), g.pass, func(c *gin.Context) {
		if g.runs.Load() > 1 {
			between <- struct{}{}
			<-resume
		}
	}, ginlock.New(memlock.New(), user, sharer, wait), func(c *gin.Context) {
		c.SetCookie("for", "one", 1, "/", "", false, false)
		c.String(http.StatusOK, "run")
	})
	srv := sitetest.Serve(t, router, false)
	done := make(chan sitetest.Answer, 3)
	post := func() { done <- send(t, srv, "POST") }

	go post()
	receive(t, g.inside, "the first handler")
	go post()
	awaitFollowers(t, 1)

	close(g.open)
	receive(t, between, "the second request to hold the outer key")
	go post()
	awaitFrames(t, "join.(*viewer).lead(", 1) // The third request waits for the outer key.

	close(resume)
	for range 3 {
		a := receive(t, done, "a response: the requests wait for each other")
		require.Equal(t, "run", a.Text)
		require.Contains(t, []string{"leader", "queued"}, role(a))
	}
}
