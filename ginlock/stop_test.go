package ginlock_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/resume"
)

// loseLease runs h and then ends its lease with cause. It returns the response to one request, or
// with shared the responses to a leader and two followers.
func loseLease(t *testing.T, http2, shared, recovery bool, cause error, h gin.HandlerFunc) ([]sitetest.Answer, lock.Locker) {
	locks, g, router := guardtest.NewLosable(), newGate(), gin.New()
	if recovery {
		router.Use(gin.Recovery())
	}
	n, opts := 1, []middleware.Option(nil)
	if shared {
		n, opts = 3, append(opts, middleware.WithJoin(join.New(nil)))
	}
	router.POST("/", ginlock.New(locks, user, opts...), g.pass, func(c *gin.Context) {
		h(c)
		guardtest.Lose(c.Request.Context(), cause)
	})

	return sendTogether(t, sitetest.Serve(t, router, http2), g, n, "POST"), locks
}

func TestStoppedHandlersEmptyOKBecomesADenial(t *testing.T) {
	for name, respond := range map[string]gin.HandlerFunc{
		"header":       func(c *gin.Context) { c.AbortWithStatus(http.StatusOK) },
		"empty write":  func(c *gin.Context) { _, _ = c.Writer.Write(nil) },
		"empty string": func(c *gin.Context) { _, _ = c.Writer.WriteString("") },
	} {
		for _, shared := range []bool{false, true} {
			answers, _ := loseLease(t, false, shared, true, lock.ErrExpired, func(c *gin.Context) {
				guardtest.Lose(c.Request.Context(), lock.ErrExpired)
				respond(c)
			})

			for _, a := range answers {
				require.NoError(t, a.Err, name)
				assert.Equal(t, http.StatusServiceUnavailable, a.StatusCode, name)
			}
		}
	}
}

// gin does not write a status when the handler sets it, so the denial can replace that status.
func TestStopBeforeTheFirstWriteSendsADenial(t *testing.T) {
	for name, h := range map[string]gin.HandlerFunc{
		"nothing":             func(*gin.Context) {},
		"200 set":             func(c *gin.Context) { c.Status(http.StatusOK) },
		"204 set":             func(c *gin.Context) { c.Status(http.StatusNoContent) },
		"status set, aborted": func(c *gin.Context) { c.Status(http.StatusTeapot); c.Abort() },
		"error":               func(c *gin.Context) { _ = c.Error(io.EOF) },
	} {
		for _, p := range protocols {
			for _, shared := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s/%s/shared=%v", name, p.name, shared), func(t *testing.T) {
					answers, locks := loseLease(t, p.http2, shared, false, lock.ErrInterrupted, h)
					for i, a := range answers {
						require.NoError(t, a.Err, i)
						assert.Equal(t, http.StatusConflict, a.StatusCode, i)
						assert.Equal(t, "false", a.Header.Get("X-Should-Retry"), i)
						assert.Contains(t, a.Text, `"reason":"interrupted"`, i)
					}
					requireFree(t, locks)
				})
			}
		}
	}
}

// Every client must see an error, even if gin.Recovery recovers from http.ErrAbortHandler.
func TestLeaseLossAbortsAPartialResponse(t *testing.T) {
	tests := []struct {
		name  string
		begun bool // whether bytes have left the server
		h     gin.HandlerFunc
	}{
		{"chunked", true, func(c *gin.Context) { c.SSEvent("", "half"); c.Writer.Flush() }},
		{"chunked, longer than the buffers", true, func(c *gin.Context) { c.String(http.StatusOK, strings.Repeat("half", 1<<14)) }},
		{"still in the buffer", false, func(c *gin.Context) { c.String(http.StatusOK, "half") }},
		{"status only", false, func(c *gin.Context) { c.AbortWithStatus(http.StatusAccepted) }},
		{"less than the Content-Length", false, func(c *gin.Context) {
			c.Header("Content-Length", "10")
			c.String(http.StatusOK, "half")
		}},
		{"less than the Content-Length, flushed", true, func(c *gin.Context) {
			c.Header("Content-Length", "10")
			c.String(http.StatusOK, "half")
			c.Writer.Flush()
		}},
	}

	for _, tt := range tests {
		for _, p := range protocols {
			for _, mode := range []struct{ shared, recovery bool }{{false, false}, {false, true}, {true, true}} {
				t.Run(fmt.Sprintf("%s/%s/%+v", tt.name, p.name, mode), func(t *testing.T) {
					answers, locks := loseLease(t, p.http2, mode.shared, mode.recovery, lock.ErrExpired, tt.h)
					for i, a := range answers {
						if tt.begun || p.http2 {
							require.Error(t, a.Err, i)
						} else {
							requireFailed(t, a)
						}
					}
					if !mode.shared { // With WithJoin, a client can see the abort before the key is released.
						requireFree(t, locks)
					}
				})
			}
		}
	}
}

// The status, the method or Content-Length shows that these responses are complete.
func TestLeaseLossKeepsACompleteResponse(t *testing.T) {
	tests := []struct {
		name   string
		method string
		h      gin.HandlerFunc
		status int
		body   string
	}{
		{"all of the Content-Length", http.MethodPost, func(c *gin.Context) {
			c.Header("Content-Length", "5")
			c.String(http.StatusCreated, "whole")
		}, 201, "whole"},
		{"no content", http.MethodPost, func(c *gin.Context) { c.AbortWithStatus(http.StatusNoContent) }, 204, ""},
		{"HEAD", http.MethodHead, func(c *gin.Context) { c.String(http.StatusOK, "whole") }, 200, ""},
	}

	for _, tt := range tests {
		for _, p := range protocols {
			t.Run(tt.name+"/"+p.name, func(t *testing.T) {
				var seen guardtest.Events
				router := gin.New()
				router.Handle(tt.method, "/", ginlock.New(guardtest.NewLosable(), user, middleware.WithObserver(seen.Observe)), func(c *gin.Context) {
					tt.h(c)
					guardtest.Lose(c.Request.Context(), lock.ErrExpired)
				})

				got := send(t, sitetest.Serve(t, router, p.http2), tt.method)
				require.NoError(t, got.Err)
				assert.Equal(t, tt.status, got.StatusCode)
				assert.Equal(t, tt.body, got.Text)
				guardtest.Await[lock.Released](t, &seen)
				assert.Len(t, seen.All(), 2)
			})
		}
	}
}

func TestHijackedConnectionOutlivesTheLease(t *testing.T) {
	for _, lost := range []bool{false, true} {
		t.Run(fmt.Sprint("lost=", lost), func(t *testing.T) {
			var seen guardtest.Events
			locks := guardtest.NewLosable()
			served := make(chan struct{})
			router := gin.New()
			router.GET("/", ginlock.New(locks, user, middleware.WithObserver(seen.Observe)), func(c *gin.Context) {
				conn, rw, err := c.Writer.Hijack()
				if !assert.NoError(t, err) {
					return
				}
				if lost {
					guardtest.Lose(c.Request.Context(), lock.ErrStolen)
				}

				go func() {
					defer close(served)
					defer conn.Close()
					guardtest.Await[lock.Released](t, &seen)
					line, err := rw.ReadString('\n')
					assert.NoError(t, err)
					fmt.Fprint(rw, line)
					assert.NoError(t, rw.Flush())
				}()
			})
			srv := sitetest.Serve(t, router, false)

			conn, err := net.Dial("tcp", srv.Listener.Addr().String())
			require.NoError(t, err)
			defer conn.Close()
			fmt.Fprint(conn, "GET / HTTP/1.1\r\nHost: x\r\nX-User-ID: u1\r\n\r\n")
			guardtest.Await[lock.Released](t, &seen)

			fmt.Fprint(conn, "hello\n")
			echo, err := io.ReadAll(conn)
			require.NoError(t, err)
			assert.Equal(t, "hello\n", string(echo))

			<-served
			requireFree(t, locks)
			assert.Len(t, seen.All(), 2)
		})
	}
}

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

				srv := sitetest.Serve(t, handler(guards, func(r *http.Request) {
					if c.cause != nil {
						guardtest.Lose(r.Context(), c.cause)
					}
					<-r.Context().Done()
				}), false)

				got := send(t, srv, "POST", sitetest.Set("Idempotency-Key", "a"))
				require.NoError(t, got.Err)
				assert.Equal(t, c.status, got.StatusCode)
				assert.Contains(t, got.Text, c.reason)
				assert.NotContains(t, got.Text, "try again")
				assert.Empty(t, guardtest.Of[lock.Degraded](&events))
			})
		}
	}
}

func TestRecoveryLogsNoHeadersOfAStoppedRequest(t *testing.T) {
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
			srv := sitetest.Serve(t, router, false)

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

func TestStreamEndsOnStopOrDisconnect(t *testing.T) {
	for name, end := range map[string]func(*memlock.Locker, *http.Response){
		"stop":       func(locks *memlock.Locker, _ *http.Response) { _, _ = locks.Interrupt(t.Context(), "u1") },
		"disconnect": func(_ *memlock.Locker, resp *http.Response) { _ = resp.Body.Close() },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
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
				srv := sitetest.Serve(t, router, false)

				resp, err := srv.Client().Do(request(t, http.MethodPost, srv.URL, ""))
				require.NoError(t, err)
				defer resp.Body.Close()

				end(locks, resp)
				assert.True(t, receive(t, endedEarly, "the end of c.Stream"))
			})
		})
	}
}
