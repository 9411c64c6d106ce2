package ginlock_test

import (
	"bufio"
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestPanicsOnMisuse(t *testing.T) {
	assert.PanicsWithValue(t, "ginlock: Wrap: the Guard is nil", func() { ginlock.Wrap(nil) })
	assert.PanicsWithValue(t, "ginlock: Value: the name is empty", func() { ginlock.Value("") })
	defer func() {
		err, ok := recover().(error)
		require.True(t, ok)
		for _, want := range []string{"ginlock: New: ", "the lock.Locker is nil", "the key function is nil", "WithWait"} {
			assert.ErrorContains(t, err, want)
		}
	}()
	ginlock.New((*memlock.Locker)(nil), nil, middleware.WithWait(-time.Second))
}

func TestOnlyRoutesOfTheGroupAreGuarded(t *testing.T) {
	calls := 0
	handler := func(c *gin.Context) {
		calls++
		lease, _ := lock.From(c.Request.Context())
		c.String(http.StatusOK, lease.Key())
	}

	router := gin.New()
	router.HandleMethodNotAllowed = true
	router.GET("/healthz", func(c *gin.Context) { c.String(http.StatusOK, "ok") })
	locks := memlock.New()
	chats := router.Group("/sessions/:session")
	chats.Use(ginlock.New(locks, keyfuncs.Join(user, keyfuncs.PathValue("session"))))
	chats.POST("/messages", handler)
	router.POST("/json", ginlock.New(locks, keyfuncs.JSON("user")), handler)
	srv := sitetest.Serve(t, router, false)

	large := `{"user":"u1","text":"` + strings.Repeat("x", 32<<20) + `"}`
	tests := []struct {
		name   string
		method string
		path   string
		user   string
		body   string
		status int
		want   string
	}{
		{"parameter", http.MethodPost, "/sessions/s1/messages", "u1", "", 200, "u1:s1"},
		{"missing header", http.MethodPost, "/sessions/s1/messages", "", "", 400, `header \"X-User-ID\": missing`},
		{"JSON", http.MethodPost, "/json", "", `{"user":"u1"}`, 200, "u1"},
		{"invalid JSON", http.MethodPost, "/json", "", `{"user":`, 400, "malformed"},
		{"duplicate JSON key", http.MethodPost, "/json", "", `{"user":"u1","user":"u2"}`, 400, "malformed"},
		{"body above 32 MiB", http.MethodPost, "/json", "", large, 413, "body_too_large"},
		{"outside of the group", http.MethodGet, "/healthz", "", "", 200, "ok"},
		{"no route", http.MethodGet, "/nowhere", "", "", 404, "404"},
		{"no route inside the group", http.MethodGet, "/sessions/s1/nowhere", "", "", 404, "404"},
		{"other method", http.MethodGet, "/json", "", "", 405, "405"},
	}

	served := 0
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			got := sitetest.Read(srv.Client().Do(request(t, tt.method, srv.URL+tt.path, tt.body, sitetest.Set("X-User-ID", tt.user))))
			require.NoError(t, got.Err)
			assert.Equal(t, tt.status, got.StatusCode)
			assert.Contains(t, got.Text, tt.want)
			if tt.status == http.StatusBadRequest || tt.status == http.StatusRequestEntityTooLarge {
				assert.Equal(t, "application/problem+json", got.Header.Get("Content-Type"))
			}
		})
		if tt.status == http.StatusOK && tt.method == http.MethodPost {
			served++
		}
	}

	assert.Equal(t, served, calls)
}

// No later handler runs, and outer middleware sees the status.
func TestRejectedRequestAbortsTheChain(t *testing.T) {
	locks := memlock.New()
	lease, err := locks.Acquire(t.Context(), "u1", lock.Options{})
	require.NoError(t, err)
	defer lease.Release(t.Context())

	ran, status := 0, 0
	count := func(*gin.Context) { ran++ }
	router := gin.New()
	router.Use(func(c *gin.Context) {
		c.Next()
		status = c.Writer.Status()
		assert.True(t, c.IsAborted())
	})
	router.POST("/", ginlock.New(locks, user, middleware.WithWait(0)), count, count)

	w := httptest.NewRecorder()
	router.ServeHTTP(w, request(t, http.MethodPost, "/", ""))
	assert.Zero(t, ran)
	assert.Equal(t, http.StatusTooManyRequests, status)
	assert.Equal(t, http.StatusTooManyRequests, w.Code)
	assert.Equal(t, "1", w.Header().Get("Retry-After"))
	assert.Contains(t, w.Body.String(), `"reason":"busy"`)
}

func TestDisconnectedClientIsLoggedAs499(t *testing.T) {
	router := gin.New()
	router.POST("/", ginlock.New(memlock.New(), user), func(*gin.Context) { t.Error("the handler ran") })
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	w := httptest.NewRecorder()
	router.ServeHTTP(w, request(t, http.MethodPost, "/", "").WithContext(ctx))
	assert.Equal(t, 499, w.Code)
}

func TestOnlyInnerHandlersGetTheGuardedRequest(t *testing.T) {
	type outer struct{}
	router := gin.New()
	router.ContextWithFallback = true
	router.Use(func(c *gin.Context) {
		c.Request = c.Request.WithContext(context.WithValue(c.Request.Context(), outer{}, "kept"))
		own, writer := c.Request, c.Writer
		c.Next()
		assert.Same(t, own, c.Request)
		assert.Same(t, writer, c.Writer)
	})

	var seen guardtest.Events
	router.POST("/:id", ginlock.New(memlock.New(), user, middleware.WithObserver(seen.Observe)), func(c *gin.Context) {
		lease, ok := lock.From(c.Request.Context())
		require.True(t, ok)
		assert.Equal(t, c.Request.Context(), lease.Context())
		assert.Equal(t, "kept", c.Request.Context().Value(outer{}))
		assert.Equal(t, "7", c.Request.PathValue("id"))
		got, ok := lock.From(c)
		assert.True(t, ok, "ContextWithFallback")
		assert.Same(t, lease, got)
		c.Writer = &struct{ gin.ResponseWriter }{c.Writer} // never restored by the handler
		c.String(http.StatusCreated, "made")
	})

	w := httptest.NewRecorder()
	router.ServeHTTP(w, request(t, http.MethodPost, "/7", ""))
	assert.Equal(t, http.StatusCreated, w.Code)
	assert.Equal(t, "made", w.Body.String())
	assert.Len(t, seen.All(), 2)
}

// The handler writes the next token only after the client has read the previous one.
func TestTokensArriveOneByOne(t *testing.T) {
	tokens := strings.Fields("one two three four five")
	for _, p := range protocols {
		t.Run(p.name, func(t *testing.T) {
			arrived := make(chan string, len(tokens)) // buffered, because the handler can return early
			router := gin.New()
			router.POST("/", ginlock.New(memlock.New(), user), func(c *gin.Context) {
				for _, token := range tokens {
					c.SSEvent("", token)
					c.Writer.Flush()
					select {
					case got := <-arrived:
						assert.Equal(t, token, got)
					case <-c.Request.Context().Done():
						return
					}
				}
			})
			srv := sitetest.Serve(t, router, p.http2)
			srv.Client().Timeout = testkit.LongTimeout

			resp, err := srv.Client().Do(request(t, http.MethodPost, srv.URL, ""))
			require.NoError(t, err, "the first flush did not reach the client")
			defer resp.Body.Close()

			lines := bufio.NewScanner(resp.Body)
			count := 0
			for lines.Scan() {
				if token, ok := strings.CutPrefix(lines.Text(), "data:"); ok {
					arrived <- token
					count++
				}
			}
			require.NoError(t, lines.Err(), "the client received only %d of %d flushed tokens", count, len(tokens))
			assert.Equal(t, len(tokens), count)
		})
	}
}

func TestPanicReachesRecoveryAfterTheRelease(t *testing.T) {
	locks := memlock.New()
	var value any
	router := gin.New()
	router.Use(gin.CustomRecovery(func(c *gin.Context, v any) {
		value = v
		requireFree(t, locks)
		c.AbortWithStatus(http.StatusInternalServerError)
	}))
	router.POST("/", ginlock.New(locks, user), func(*gin.Context) { panic("broken") })

	w := httptest.NewRecorder()
	router.ServeHTTP(w, request(t, http.MethodPost, "/", ""))
	assert.Equal(t, "broken", value)
	assert.Equal(t, http.StatusInternalServerError, w.Code)
}

// gin does not write a status until the body starts, and these DenyFuncs write no body.
func TestDenialWithoutABodyKeepsItsStatus(t *testing.T) {
	deny := func(w http.ResponseWriter, r *http.Request, _ middleware.Denial) {
		http.Redirect(w, r, "/busy", http.StatusSeeOther)
	}
	router := gin.New()
	router.POST("/", ginlock.New(memlock.New(), user, middleware.WithDeny(deny)), func(*gin.Context) {})
	w := httptest.NewRecorder()
	r := request(t, http.MethodPost, "/", "")
	r.Header.Del("X-User-ID")
	router.ServeHTTP(w, r)
	assert.Equal(t, http.StatusSeeOther, w.Code)
	assert.Equal(t, "/busy", w.Header().Get("Location"))

	silent := func(http.ResponseWriter, *http.Request, middleware.Denial) {}
	router.PUT("/", ginlock.New(memlock.New(), user, middleware.WithDeny(silent)), func(*gin.Context) {})
	w = httptest.NewRecorder()
	r.Method = http.MethodPut
	router.ServeHTTP(w, r)
	assert.Equal(t, http.StatusBadRequest, w.Code)
}

// The group and its route both have a guard for each of two keys.
func TestNestedGuardsAcquireEachKeyOnce(t *testing.T) {
	locks := memlock.New()
	var seen guardtest.Events
	guard := func(key keyfuncs.Func) gin.HandlerFunc {
		return ginlock.New(locks, key, middleware.WithWait(0), middleware.WithObserver(seen.Observe))
	}

	router := gin.New()
	group := router.Group("/sessions/:session", guard(user))
	group.Use(guard(keyfuncs.PathValue("session")))
	group.POST("", guard(user), guard(keyfuncs.PathValue("session")), func(c *gin.Context) {
		lease, ok := lock.From(c.Request.Context())
		assert.True(t, ok)
		body, err := io.ReadAll(c.Request.Body)
		assert.NoError(t, err)
		c.String(http.StatusOK, "%s %s", lease.Key(), body)
	})
	srv := sitetest.Serve(t, router, false)

	for range 2 {
		got := send(t, srv, "POST", sitetest.Path("/sessions/s1"), sitetest.Body("text"))
		require.NoError(t, got.Err)
		require.Equal(t, http.StatusOK, got.StatusCode)
		require.Equal(t, "s1 text", got.Text)
	}

	require.Eventually(t, func() bool { return len(guardtest.Of[lock.Released](&seen)) == 4 }, 10*time.Second, time.Millisecond)
	require.Len(t, seen.All(), 8)
	requireFree(t, locks)
}

func TestGuardReusesTheLeaseOfAnOuterHTTPGuard(t *testing.T) {
	locks := memlock.New()
	router := gin.New()
	router.POST("/", ginlock.New(locks, user, middleware.WithWait(0)), func(c *gin.Context) { c.String(http.StatusOK, "ran") })
	w := httptest.NewRecorder()
	httplock.New(locks, user)(router).ServeHTTP(w, request(t, http.MethodPost, "/", ""))
	require.Equal(t, "ran", w.Body.String())
	requireFree(t, locks)
}

func TestInnerGuardEnforcesItsMaxHold(t *testing.T) {
	for _, half := range []bool{false, true} {
		for _, p := range protocols {
			var seen guardtest.Events
			locks := memlock.New()
			router := gin.New()
			router.Use(gin.Recovery(), ginlock.New(locks, user))
			router.POST("/", ginlock.New(locks, user, middleware.WithMaxHold(20*time.Millisecond), middleware.WithObserver(seen.Observe)), func(c *gin.Context) {
				if half {
					c.SSEvent("", "half")
					c.Writer.Flush()
				}
				<-c.Request.Context().Done()
			})

			if got := send(t, sitetest.Serve(t, router, p.http2), "POST"); half {
				require.Error(t, got.Err)
			} else {
				require.NoError(t, got.Err)
				require.Equal(t, http.StatusGatewayTimeout, got.StatusCode)
			}
			guardtest.Await[lock.Denied](t, &seen)
			require.Len(t, guardtest.Of[lock.Overran](&seen), 1)
			require.Len(t, seen.All(), 2)
		}
	}
}

// BenchmarkHandler measures the overhead of a guard, including memlock.
func BenchmarkHandler(b *testing.B) {
	set := func(c *gin.Context) { c.Set("user", "u1") }
	key := keyfuncs.Join(ginlock.Value("user"), keyfuncs.PathValue("session"))
	router := gin.New()
	router.POST("/plain/:session", set, func(*gin.Context) {})
	router.POST("/guarded/:session", set, ginlock.New(memlock.New(), key), func(*gin.Context) {})

	for _, path := range []string{"/plain/s1", "/guarded/s1"} {
		b.Run(path[1:len(path)-3], func(b *testing.B) {
			w, r := httptest.NewRecorder(), request(b, http.MethodPost, path, "")
			b.ReportAllocs()
			for b.Loop() {
				router.ServeHTTP(w, r)
			}
		})
	}
}
