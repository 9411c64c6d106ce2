package ginlock_test

import (
	"io"
	"net/http"
	"slices"
	"testing"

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
	"github.com/reqlock/reqlock/middleware/quota"
)

// serveSocket accepts an upgrade as gorilla/websocket does, and returns when the client closes the connection.
func serveSocket(w http.ResponseWriter, r *http.Request) {
	if r.Header.Get("Origin") != "" {
		http.Error(w, "foreign origin", http.StatusForbidden)
		return
	}

	conn, _, err := w.(http.Hijacker).Hijack()
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	defer conn.Close()

	_, _ = io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: "+r.Header.Get("Upgrade")+"\r\n\r\n")
	_, _ = io.Copy(io.Discard, conn)
}

// socketRouters put serveSocket behind guards. The first guard is the outermost.
var socketRouters = map[string]func(...*middleware.Guard) http.Handler{
	"gin": func(guards ...*middleware.Guard) http.Handler {
		router := gin.New()
		for _, g := range guards {
			router.Use(ginlock.Wrap(g))
		}
		router.GET("/", gin.WrapF(serveSocket))
		return router
	},
	"net/http": func(guards ...*middleware.Guard) http.Handler {
		var handler http.Handler = http.HandlerFunc(serveSocket)
		for _, g := range slices.Backward(guards) {
			handler = httplock.Wrap(g)(handler)
		}
		return handler
	},
}

func TestGuardWithJoinWarnsWhileAWebSocketIsOpen(t *testing.T) {
	const warning = "join/guarded_socket"
	for name, tt := range map[string]struct {
		plain, budget, innerGuard bool
		upgrade, origin           string
		status                    int
		problems                  string
	}{
		"join":             {upgrade: "websocket", status: 101, problems: warning},
		"other spelling":   {upgrade: "WebSocket", status: 101, problems: warning},
		"budget":           {budget: true, upgrade: "websocket", status: 101, problems: warning},
		"inner guard":      {budget: true, innerGuard: true, upgrade: "websocket", status: 101, problems: warning},
		"plain lock":       {plain: true, upgrade: "websocket", status: 101},
		"refused upgrade":  {upgrade: "websocket", origin: "https://other.example", status: 403},
		"another protocol": {upgrade: "tunnel", status: 101},
	} {
		for routerName, newRouter := range socketRouters {
			t.Run(name+"/"+routerName, func(t *testing.T) {
				var seen guardtest.Events
				locks := memlock.New()
				opts := []middleware.Option{middleware.WithObserver(seen.Observe)}
				if !tt.plain {
					opts = append(opts, middleware.WithJoin(join.New(nil)))
				}
				if tt.budget { // It reads the response, so gin's handlers get another writer.
					limits := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Tokens(10_000, quota.PerDay(nil))} }
					budget, err := quota.For(locks, []quota.Scope{{Name: "user", Subject: user, Limits: limits}})
					require.NoError(t, err)
					opts = append(opts, middleware.WithQuota(budget))
				}

				g, err := middleware.NewGuard(locks, user, opts...)
				require.NoError(t, err)
				guards := []*middleware.Guard{g}
				if tt.innerGuard {
					inner, err := middleware.NewGuard(locks, keyfuncs.Path)
					require.NoError(t, err)
					guards = append(guards, inner)
				}
				srv := sitetest.Serve(t, newRouter(guards...), false)

				response, err := srv.Client().Do(request(t, http.MethodGet, srv.URL, "",
					sitetest.Set("Connection", "Upgrade"), sitetest.Set("Upgrade", tt.upgrade), sitetest.Set("Origin", tt.origin)))
				require.NoError(t, err)
				assert.Equal(t, tt.status, response.StatusCode)
				assert.Equal(t, tt.problems, seen.Problems())

				require.NoError(t, response.Body.Close())
				guardtest.Await[lock.Released](t, &seen)
				assert.Equal(t, tt.problems, seen.Problems(), "after the socket has closed")
			})
		}
	}
}
