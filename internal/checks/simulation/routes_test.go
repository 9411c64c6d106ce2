package simulation_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/gin-gonic/gin"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

var user, pathKey = keyfuncs.Header("User"), keyfuncs.PathValue("key")

// guards protect the routes of one pod with one TTL.
type guards struct {
	byRoute map[route]*middleware.Guard
	jobs    *once.Runner
}

func (s *simulation) newGuards(p *pod, leaseTTL time.Duration) guards {
	options := func(more ...middleware.Option) []middleware.Option {
		return append(more, middleware.WithTTL(leaseTTL), middleware.WithWait(wait), middleware.WithCaller(user),
			middleware.WithDeny(middleware.OpenAIErrors), middleware.WithObserver(s.observer(p)))
	}

	sharer := must(join.For(p.locks))
	outageWait := middleware.WithOutageWait(ttl / 2)
	payments := preset.PaymentsConfig{User: user, Resource: pathKey}
	return guards{
		byRoute: map[route]*middleware.Guard{
			lockRoute:      must(middleware.NewGuard(p.locks, pathKey, options()...)),
			interruptRoute: must(middleware.NewGuard(p.locks, pathKey, options(middleware.WithInterrupt(wait))...)),
			joinRoute:      must(middleware.NewGuard(p.locks, pathKey, options(middleware.WithJoin(sharer))...)),
			paymentRoute:   must(preset.Payments(p.locks, payments, options(outageWait, middleware.WithMaxHold(maxHold))...)),
			chatRoute:      s.chatGuard(p, options(outageWait, middleware.WithQuota(p.budget))),
		},
		jobs: must(once.New(p.locks, "jobs", time.Hour, once.WithTTL(leaseTTL), once.WithWait(wait), once.WithObserver(s.observer(p)))),
	}
}

func (s *simulation) chatGuard(p *pod, options []middleware.Option) *middleware.Guard {
	if !s.hasStreams() {
		options = append(options, middleware.WithJoin(must(join.For(p.locks))), middleware.WithReplay(must(replay.For(p.locks, time.Hour))))
		return must(middleware.NewGuard(p.locks, keyfuncs.Join(user, pathKey), options...))
	}
	return must(preset.Chat(p.locks, preset.ChatConfig{User: user, Session: pathKey}, append(options, middleware.WithSlots(p.pool, user))...))
}

func (s *simulation) handler(r route) http.HandlerFunc {
	if r == paymentRoute {
		return s.pay
	}
	return s.stream
}

func (s *simulation) newServeMux(p *pod, g guards) http.Handler {
	mux := http.NewServeMux()
	for r, guard := range g.byRoute {
		mux.Handle(fmt.Sprintf("POST /%s/{key}", r), httplock.Wrap(guard)(s.handler(r)))
	}
	mux.HandleFunc("POST /chat/{key}/stop", g.byRoute[chatRoute].Stop)
	mux.HandleFunc("GET /chat/{key}/stream", g.byRoute[chatRoute].Resume)
	mux.HandleFunc("POST /job/{key}", func(w http.ResponseWriter, r *http.Request) { s.consume(w, r, g.jobs) })
	return s.outerMiddleware(p, mux)
}

func (s *simulation) newGinRouter(p *pod, g guards) http.Handler {
	router := gin.New()
	router.Use(gin.RecoveryWithWriter(serverLog{s}), ginlock.QuietAborts(), func(c *gin.Context) {
		next := http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			c.Request = r
			c.Next()
		})
		s.outerMiddleware(p, next).ServeHTTP(c.Writer, c.Request)
	})

	for r, guard := range g.byRoute {
		router.POST(fmt.Sprintf("/%s/:key", r), ginlock.Wrap(guard), gin.WrapF(s.handler(r)))
	}
	router.POST("/chat/:key/stop", ginlock.Stop(g.byRoute[chatRoute]))
	router.GET("/chat/:key/stream", ginlock.Resume(g.byRoute[chatRoute]))
	router.POST("/job/:key", func(c *gin.Context) { s.consume(c.Writer, c.Request, g.jobs) })
	return router
}

// routersByTTL passes a request to the router that its header TTL selects.
type routersByTTL map[string]http.Handler

func (routers routersByTTL) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	routers[r.Header.Get("TTL")].ServeHTTP(w, r)
}

// outerMiddleware adds the visit to the context, and applies the header Timeout as chi's middleware would.
func (s *simulation) outerMiddleware(p *pod, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		id := r.Header.Get("X-Request-Id")
		v := &visit{pod: p, arrived: time.Now()}
		s.locked(func() {
			v.message = s.findMessage(func(m *message) bool { return m.id == id })
			s.visits = append(s.visits, v)
		})
		defer s.locked(func() { v.left = time.Now() })

		ctx := context.WithValue(r.Context(), visitKey{}, v)
		if timeout, err := time.ParseDuration(r.Header.Get("Timeout")); err == nil {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, timeout)
			defer cancel()
			s.locked(func() { v.deadline, _ = ctx.Deadline() })
		}

		next.ServeHTTP(w, r.WithContext(ctx))
		if errors.Is(ctx.Err(), context.DeadlineExceeded) {
			w.WriteHeader(http.StatusGatewayTimeout)
		}
	})
}
