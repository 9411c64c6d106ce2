package recipes_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/alexedwards/scs/v2"
	"github.com/gin-contrib/cors"
	"github.com/gin-contrib/gzip"
	"github.com/gin-contrib/requestid"
	"github.com/gin-contrib/sessions"
	"github.com/gin-contrib/sessions/cookie"
	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
)

func TestMain(m *testing.M) {
	gin.SetMode(gin.TestMode)
	m.Run()
	chromium.Close()
}

var quiet = middleware.WithObserver(func(context.Context, lock.Event) {})

var presets = map[string]func() (*middleware.Guard, error){
	"chat": func() (*middleware.Guard, error) {
		return preset.Chat(memlock.New(), preset.ChatConfig{User: keyfuncs.Header("X-User"), Session: keyfuncs.Path}, quiet)
	},
	"double click": func() (*middleware.Guard, error) {
		return preset.DoubleClick(memlock.New(), preset.DoubleClickConfig{User: keyfuncs.Header("X-User"), Resource: keyfuncs.Path}, quiet)
	},
	"payments": func() (*middleware.Guard, error) {
		return preset.Payments(memlock.New(), preset.PaymentsConfig{User: keyfuncs.Header("X-User"), Resource: keyfuncs.Path}, quiet)
	},
	"webhook": func() (*middleware.Guard, error) {
		accept := func(*http.Request, []byte) error { return nil }
		return preset.Webhook(memlock.New(), preset.WebhookConfig{Source: "shop", EventID: keyfuncs.FormValue("id"), Verify: accept}, quiet)
	},
}

// A request without a duplicate gets the same response with and without a preset, and outer
// middleware sees the same.
func TestAGuardChangesNothingElse(t *testing.T) {
	for seed := range uint64(300) {
		s := randomService(rand.New(rand.NewPCG(seed, 5)))
		want := s.withoutInnerGzip().observe(t, nil)
		for name, newGuard := range presets {
			guard, err := newGuard()
			require.NoError(t, err)
			require.Equal(t, want, s.observe(t, guard), "seed %d, preset %s, %+v", seed, name, s)
		}
	}
}

// A service is a random combination of middleware and handler steps.
type service struct {
	Before, After []string // names in ginMiddleware, in their order around the guard
	Mount         string   // the position of the guard relative to gin and scs
	Steps         []string // names in steps
	Ending        string   // a name in endings
	Compress      bool     // whether the client accepts gzip
}

var ginMiddleware = map[string]func() gin.HandlerFunc{
	"sessions":  func() gin.HandlerFunc { return sessions.Sessions("gin", cookie.NewStore([]byte("secret"))) },
	"requestid": func() gin.HandlerFunc { return requestid.New(requestid.WithGenerator(func() string { return "r1" })) },
	"gzip":      func() gin.HandlerFunc { return gzip.Gzip(gzip.DefaultCompression) },
	"cors": func() gin.HandlerFunc {
		return cors.New(cors.Config{AllowOrigins: []string{"https://shop.example"}, AllowCredentials: true})
	},
}

type tenantKey struct{}

var manager = scs.New()

var steps = map[string]func(c *gin.Context){
	"header": func(c *gin.Context) { c.Header("X-Order", "7") },
	"vary":   func(c *gin.Context) { c.Writer.Header().Add("Vary", "Cookie") },
	"cookie": func(c *gin.Context) { c.SetCookie("theme", "dark", 60, "/", "", false, true) },
	"gin session": func(c *gin.Context) {
		if _, ok := c.Get(sessions.DefaultKey); ok {
			sessions.Default(c).Set("user", "ann")
			_ = sessions.Default(c).Save()
		}
	},
	"scs session": func(c *gin.Context) { manager.Put(c.Request.Context(), "user", "bob") },
	"form":        func(c *gin.Context) { c.Header("X-Amount", c.PostForm("amount")) },
	"request ID":  func(c *gin.Context) { c.Header("X-Seen-Id", requestid.Get(c)) },
	"gin value":   func(c *gin.Context) { c.Set("tenant", "t1") },
	"context value": func(c *gin.Context) {
		c.Request = c.Request.WithContext(context.WithValue(c.Request.Context(), tenantKey{}, "t2"))
	},
	"request header": func(c *gin.Context) { c.Request.Header.Set("X-Tenant", "t3") },
}

var endings = map[string]func(c *gin.Context){
	"JSON":       func(c *gin.Context) { c.JSON(http.StatusCreated, gin.H{"paid": true}) },
	"large":      func(c *gin.Context) { c.String(http.StatusOK, strings.Repeat("row ", 20_000)) },
	"no content": func(c *gin.Context) { c.Status(http.StatusNoContent) },
	"nothing":    func(*gin.Context) {},
	"redirect":   func(c *gin.Context) { c.Redirect(http.StatusSeeOther, "/orders/7") },
	"rejection":  func(c *gin.Context) { c.AbortWithStatusJSON(http.StatusForbidden, gin.H{"error": "no"}) },
	"failure":    func(c *gin.Context) { _ = c.AbortWithError(http.StatusBadGateway, errors.New("upstream failed")) },
	"events": func(c *gin.Context) {
		for _, word := range []string{"one", "two"} {
			c.SSEvent("word", word)
			c.Writer.Flush()
		}
	},
}

func shuffled[V any](random *rand.Rand, m map[string]V) []string {
	names := slices.Sorted(maps.Keys(m))
	random.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })
	return names
}

func randomService(random *rand.Rand) service {
	s := service{
		Mount:    []string{"scs, gin, guard", "scs, gin, guard", "scs, guard, gin", "guard, scs, gin"}[random.IntN(4)],
		Steps:    shuffled(random, steps)[:random.IntN(len(steps)+1)],
		Ending:   shuffled(random, endings)[0],
		Compress: random.IntN(4) > 0,
	}
	for _, name := range shuffled(random, ginMiddleware) {
		switch random.IntN(5) {
		case 0, 1:
			s.Before = append(s.Before, name)
		case 2, 3:
			s.After = append(s.After, name)
		}
	}
	return s
}

// withoutInnerGzip returns the service that s must equal. A preset hides Accept-Encoding from
// inner middleware, because it reads the response.
func (s service) withoutInnerGzip() service {
	isGzip := func(name string) bool { return name == "gzip" }
	s.After = slices.DeleteFunc(slices.Clone(s.After), isGzip)
	if s.Mount != "scs, gin, guard" {
		s.Before = slices.DeleteFunc(slices.Clone(s.Before), isGzip)
	}
	return s
}

// An observation is what the client and outer middleware have seen.
type observation struct {
	Status   int
	Header   http.Header
	Body     string
	Sessions string // the users that a later request finds through the cookies
	Gin      string // the view of gin's outermost middleware
	HTTP     string // the view of net/http middleware outside the guard
}

// handler returns the service. guard can be nil.
func (s service) handler(guard *middleware.Guard, seen *observation) http.Handler {
	router := gin.New()
	chain := []gin.HandlerFunc{func(c *gin.Context) {
		c.Next()
		r := c.Request
		status := max(c.Writer.Status(), http.StatusOK) // Without a guard, gzip's writer reports -1 after c.SSEvent.
		seen.Gin = fmt.Sprintln(status, c.Errors, c.IsAborted(), c.GetString("tenant"), r.PostForm,
			r.Context().Value(tenantKey{}), r.Context().Err(), r.Header["X-Tenant"], r.Header["X-Request-Id"])
	}}
	for _, name := range s.Before {
		chain = append(chain, ginMiddleware[name]())
	}
	if guard != nil && s.Mount == "scs, gin, guard" {
		chain = append(chain, ginlock.Wrap(guard))
	}
	for _, name := range s.After {
		chain = append(chain, ginMiddleware[name]())
	}

	router.POST("/pay", append(chain, func(c *gin.Context) {
		for _, name := range s.Steps {
			steps[name](c)
		}
		endings[s.Ending](c)
	})...)
	router.GET("/me", ginMiddleware["sessions"](), func(c *gin.Context) {
		c.String(http.StatusOK, "%v %s", sessions.Default(c).Get("user"), manager.GetString(c.Request.Context(), "user"))
	})

	// guarded returns net/http middleware that observes the request, followed by the guard.
	guarded := func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Method != http.MethodPost {
				next.ServeHTTP(w, r)
				return
			}
			if guard != nil && s.Mount != "scs, gin, guard" {
				httplock.Wrap(guard)(next).ServeHTTP(w, r)
			} else {
				next.ServeHTTP(w, r)
			}
			seen.HTTP = fmt.Sprintln(r.PostForm, r.Header)
		})
	}

	if s.Mount == "guard, scs, gin" {
		return guarded(manager.LoadAndSave(router))
	}
	return manager.LoadAndSave(guarded(router))
}

var (
	eventID      = regexp.MustCompile(`(?m)^id: .*\n`)
	sessionValue = regexp.MustCompile(`^(gin|session)=[^;]+|; (Expires|Max-Age)=[^;]+`)
)

func (s service) observe(t *testing.T, guard *middleware.Guard) (seen observation) {
	server := httptest.NewServer(s.handler(guard, &seen))
	defer server.Close() // waits for the outer middleware
	client := &http.Client{
		Transport:     &http.Transport{DisableCompression: !s.Compress, DisableKeepAlives: true},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	got := sitetest.Post(client, server.URL+"/pay", sitetest.Body("id=1&amount=5"), sitetest.Set("Idempotency-Key", "k"),
		sitetest.Set("Content-Type", "application/x-www-form-urlencoded"), sitetest.Set("Origin", "https://shop.example"))
	require.NoError(t, got.Err, "%+v", s)

	later := sitetest.Post(client, server.URL+"/me", sitetest.Method(http.MethodGet), func(r *http.Request) {
		for _, c := range got.Cookies() {
			r.AddCookie(c)
		}
	})
	require.NoError(t, later.Err)
	server.Close()
	seen.Status, seen.Header, seen.Sessions = got.StatusCode, comparableHeader(got.Header), later.Text
	seen.Body = eventID.ReplaceAllString(got.Text, "")
	return seen
}

// comparableHeader removes the guard's own headers, and the values that depend on time or chance.
func comparableHeader(h http.Header) http.Header {
	for _, name := range []string{middleware.RoleHeader, "X-Accel-Buffering", "Date"} {
		h.Del(name)
	}
	for i, line := range h["Set-Cookie"] {
		h["Set-Cookie"][i] = sessionValue.ReplaceAllString(line, "$1")
	}
	return h
}

// scs sets its cookie while the header is written. With an idle timeout, it does so for every request.
func TestOnlyANewSessionPreventsSharing(t *testing.T) {
	sliding := scs.New()
	sliding.IdleTimeout = time.Hour
	var problems guardtest.Events
	guard := httplock.New(memlock.New(), keyfuncs.Path, middleware.WithJoin(join.New(nil)), middleware.WithObserver(problems.Observe))
	server := sitetest.Serve(t, sliding.LoadAndSave(guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		sliding.Put(r.Context(), "user", "ann")
		_, _ = io.WriteString(w, "welcome")
	}))), false)

	login := sitetest.Post(server.Client(), server.URL)
	require.NoError(t, login.Err)
	assert.Equal(t, "join/personal_response", problems.Problems())

	renewed := sitetest.Post(server.Client(), server.URL, func(r *http.Request) { r.AddCookie(login.Cookies()[0]) })
	require.NoError(t, renewed.Err)
	require.Len(t, renewed.Cookies(), 1)
	assert.Equal(t, "join/personal_response", problems.Problems(), "the second response was not shareable")
}
