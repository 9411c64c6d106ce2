package ginlock_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// Each client gets 500 or an aborted response. An inner gin.Recovery hides the panic from the guard.
func TestLeaderPanicFailsAllClients(t *testing.T) {
	before := func(*gin.Context) { panic("before") }
	statusSet := func(c *gin.Context) { c.Status(202); panic("status set") }
	headerWritten := func(c *gin.Context) { c.AbortWithStatus(202); panic("header") }
	after := func(c *gin.Context) { c.SSEvent("", "half"); c.Writer.Flush(); panic("after") }
	const whole = "data:half\n\n"
	tests := []struct {
		name   string
		inside bool // whether gin.Recovery is inside the guard
		h      gin.HandlerFunc
		status int // 0: aborted
		body   string
	}{
		{"outside/before", false, before, 500, ""},
		{"outside/status set", false, statusSet, 500, ""},
		{"outside/header", false, headerWritten, 500, ""},
		{"outside/after", false, after, 0, ""},
		{"inside/before", true, before, 500, ""},
		{"inside/status set", true, statusSet, 500, ""},
		{"inside/after", true, after, 200, whole}, // gin ends the response normally
	}

	for _, tt := range tests {
		for _, p := range protocols {
			t.Run(tt.name+"/"+p.name, func(t *testing.T) {
				g := newGate()
				router := gin.New()
				handlers := []gin.HandlerFunc{gin.Recovery(), joining()}
				if tt.inside {
					handlers = []gin.HandlerFunc{joining(), gin.Recovery()}
				}
				router.Use(handlers...)
				router.POST("/", g.pass, tt.h)
				srv := sitetest.Serve(t, router, p.http2)

				for i, a := range sendTogether(t, srv, g, 3, "POST") {
					if tt.status == 0 {
						require.Error(t, a.Err, i)
						continue
					}
					require.NoError(t, a.Err, i)
					require.Equal(t, tt.status, a.StatusCode, i)
					if i == 0 || tt.inside {
						require.Contains(t, a.Text, tt.body)
					}
				}

				send(t, srv, "POST") // A later request runs the handler again.
				require.EqualValues(t, 2, g.runs.Load())
			})
		}
	}
}

// gin.Recovery adds an error and writes no body, like a handler that leaves its response to outer middleware.
func TestRecoveredPanicRunsOnce(t *testing.T) {
	for name, inner := range map[string]gin.HandlerFunc{
		"one guard":           func(*gin.Context) {},
		"plain inner guard":   ginlock.New(memlock.New(), user),
		"wrapped inner guard": ginlock.New(memlock.New(), user, middleware.WithMaxHold(time.Minute)),
	} {
		t.Run(name, func(t *testing.T) {
			g := newGate()
			router := gin.New()
			router.POST("/", joining(), inner, gin.Recovery(), g.pass, func(*gin.Context) { panic("a bug") })

			answers := sendTogether(t, sitetest.Serve(t, router, false), g, 3, "POST")
			requireRoles(t, answers)
			for _, a := range answers {
				assert.Equal(t, http.StatusInternalServerError, a.StatusCode)
			}
			assert.EqualValues(t, 1, g.runs.Load())
		})
	}
}

// The waiting request runs the handler itself.
func TestHijackedConnectionIsNotShared(t *testing.T) {
	tests := []struct {
		name string
		h    func(c *gin.Context)
		want string
	}{
		{"immediately", func(*gin.Context) {}, ""},
		{"after the header", func(c *gin.Context) { c.Status(101); c.Writer.WriteHeaderNow() }, "HTTP/1.1 101 Switching Protocols\r\n"},
	}

	for _, upgrade := range []bool{false, true} {
		for _, tt := range tests {
			t.Run(fmt.Sprintf("%s/upgrade=%t", tt.name, upgrade), func(t *testing.T) {
				g := newGate()
				router := gin.New()
				router.GET("/", joining(), g.pass, func(c *gin.Context) {
					if upgrade {
						c.Header("Upgrade", "test")
						c.Header("Connection", "Upgrade")
					}
					tt.h(c)

					conn, rw, err := c.Writer.Hijack()
					if !assert.NoError(t, err) {
						return
					}
					defer conn.Close()
					assert.True(t, c.Writer.Written())
					line, err := rw.ReadString('\n')
					assert.NoError(t, err)
					fmt.Fprint(rw, "echo "+line)
					assert.NoError(t, rw.Flush())
				})
				srv := sitetest.Serve(t, router, false)

				dial := func() net.Conn {
					conn, err := net.Dial("tcp", srv.Listener.Addr().String())
					require.NoError(t, err)
					t.Cleanup(func() { conn.Close() })
					text := "GET / HTTP/1.1\r\nHost: x\r\nX-User-ID: u1\r\n"
					if upgrade {
						text += "Upgrade: test\r\nConnection: Upgrade\r\n"
					}
					fmt.Fprint(conn, text+"\r\n")
					return conn
				}

				first := dial()
				receive(t, g.inside, "the first handler")
				second := dial()
				if !upgrade {
					awaitFollowers(t, 1)
				}

				close(g.open)
				for i, conn := range []net.Conn{first, second} {
					fmt.Fprintf(conn, "hello %d\n", i)
					all, err := io.ReadAll(conn)
					require.NoError(t, err)
					require.True(t, strings.HasPrefix(string(all), tt.want), string(all))
					require.True(t, strings.HasSuffix(string(all), fmt.Sprintf("echo hello %d\n", i)), string(all))
				}
			})
		}
	}
}

func TestHijackFailsAfterTheBodyHasStarted(t *testing.T) {
	router := gin.New()
	router.GET("/", joining(), func(c *gin.Context) {
		c.String(http.StatusOK, "body")
		_, _, err := c.Writer.Hijack()
		assert.Error(t, err)
	})
	srv := sitetest.Serve(t, router, false)
	require.Equal(t, "body", send(t, srv, "GET").Text)
}

// The followers still need the response, so gin must not reuse the leader's context yet.
func TestHandlerContinuesAfterTheLeaderDisconnects(t *testing.T) {
	for _, fallback := range []bool{false, true} {
		for _, p := range protocols {
			t.Run(fmt.Sprintf("ContextWithFallback=%t/%s", fallback, p.name), func(t *testing.T) {
				g := newGate()
				gone := make(chan struct{})
				var leader atomic.Pointer[gin.Context]
				router := gin.New()
				router.ContextWithFallback = fallback
				router.Use(func(c *gin.Context) {
					if c.GetHeader("X-Request-Id") == "0" {
						client := c.Request.Context()
						context.AfterFunc(client, func() { close(gone) })
					}
					c.Set("user", c.GetHeader("X-Request-Id"))
				})
				router.POST("/other", func(c *gin.Context) { assert.NotSame(t, leader.Load(), c) })

				router.POST("/", joining(), func(c *gin.Context) { leader.Store(c) }, g.pass, func(c *gin.Context) {
					c.SSEvent("", "first")
					assert.NoError(t, c.Request.Context().Err())
					assert.NoError(t, c.Err())
					lease, ok := lock.From(c)
					assert.True(t, ok)
					if ok {
						assert.Equal(t, "u1", lease.Key())
					}
					select {
					case <-c.Writer.CloseNotify():
						assert.Fail(t, "CloseNotify fired although a follower remains")
					default:
					}
					assert.Same(t, leader.Load(), c)
					c.String(http.StatusOK, c.GetString("user"))
				})
				srv := sitetest.Serve(t, router, p.http2)

				ctx, disconnect := context.WithCancel(t.Context())
				first := make(chan error, 1)
				r := request(t, "POST", srv.URL, "", requestID(0)).WithContext(ctx)
				go func() { first <- sitetest.Read(srv.Client().Do(r)).Err }()
				receive(t, g.inside, "the first handler")
				second := make(chan sitetest.Answer, 1)
				go func() { second <- send(t, srv, "POST") }()
				awaitFollowers(t, 1)

				disconnect()
				require.ErrorIs(t, <-first, context.Canceled)
				receive(t, gone, "the server to detect the disconnect")
				for range 20 {
					require.Equal(t, http.StatusOK, send(t, srv, "POST", sitetest.Path("/other")).StatusCode)
				}

				close(g.open)
				a := receive(t, second, "the follower's response")
				require.NoError(t, a.Err)
				require.Equal(t, "joined", role(a))
				require.Equal(t, "data:first\n\n0", a.Text)
				require.EqualValues(t, 1, g.runs.Load())
			})
		}
	}
}

func TestHandlerIsCancelledWhenAllClientsDisconnect(t *testing.T) {
	g := newGate()
	ended := make(chan error, 1)
	router := gin.New()
	router.POST("/", joining(), g.pass, func(c *gin.Context) {
		<-c.Writer.CloseNotify()
		ended <- c.Request.Context().Err()
	})
	srv := sitetest.Serve(t, router, false)

	ctx, disconnect := context.WithCancel(t.Context())
	errs := make(chan error, 3)
	for range cap(errs) {
		r := request(t, "POST", srv.URL, "").WithContext(ctx)
		go func() { errs <- sitetest.Read(srv.Client().Do(r)).Err }()
	}
	receive(t, g.inside, "the handler") // followers can join before it starts
	awaitFollowers(t, 2)

	close(g.open)
	disconnect()
	require.ErrorIs(t, receive(t, ended, "CloseNotify"), context.Canceled)
	for range cap(errs) {
		require.ErrorIs(t, <-errs, context.Canceled)
	}
}
