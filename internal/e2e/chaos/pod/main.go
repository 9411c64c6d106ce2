// Command pod is the service that the chaos command tests. Its only argument is
// a [history.PodConfig] in JSON.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"runtime"
	"syscall"
	"time"

	"github.com/gin-gonic/gin"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/resume"
	"github.com/reqlock/reqlock/middleware/slots"
)

var (
	key  = keyfuncs.PathValue("key")
	user = keyfuncs.Header("User")
)

const window = 366 * 24 * time.Hour // of sliding limits

func main() {
	log.SetFlags(log.Lmicroseconds)
	gin.SetMode(gin.ReleaseMode)
	// With one thread, a busy machine cannot delay the Locker's timers without
	// also delaying the handlers, whose steps then show the pause.
	runtime.GOMAXPROCS(1)

	var config history.PodConfig
	if len(os.Args) != 2 || json.Unmarshal([]byte(os.Args[1]), &config) != nil {
		log.Fatal("usage: pod CONFIG_JSON")
	}
	p := connect(config)
	p.addDefect(config.Break)
	svc := &service{config: config, db: p.db, provider: p.provider, journal: must(os.OpenFile(config.Journal, os.O_WRONLY|os.O_APPEND, 0))}
	listener := must(net.Listen("tcp", config.Listen))
	terminated, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	server := &http.Server{Handler: noteArrival(routes(p, svc))}
	go func() {
		if err := server.Serve(listener); err != http.ErrServerClosed {
			log.Fatal(err)
		}
	}()
	log.Print("listening")

	<-terminated.Done()
	log.Print("shutting down")
	err := server.Shutdown(context.Background()) // the harness limits the time
	for _, c := range p.closers {
		err = errors.Join(err, c.Close())
	}
	if err != nil {
		log.Fatal(err)
	}
	log.Print("shut down")
}

// routes returns a guarded route for each feature. The first pod uses gin, and
// the others use net/http.
func routes(p *product, svc *service) http.Handler {
	const tokensPerRun = 100
	// Without a calendar limit, a pod whose Locker is outside Redis counts on its own during an outage.
	monthly := quota.Requests(1000, quota.PerMonth(nil))
	limit := func(limits ...quota.Limit) middleware.Option {
		return middleware.WithQuota(quota.New(p.redis, user,
			func(*http.Request) []quota.Limit { return limits },
			quota.WithEstimate(func(*http.Request, []byte) quota.Estimate { return quota.Estimate{Prompt: tokensPerRun} })))
	}
	features := map[history.Route][]middleware.Option{
		history.Lock:       nil,
		history.Busy:       {middleware.WithTTL(history.DefaultTTL)},
		history.Register:   nil,
		history.Interrupt:  {middleware.WithInterrupt(history.Wait)},
		history.Fallback:   {middleware.WithFallback(memlock.New())},
		history.Join:       {middleware.WithJoin(p.sharer)},
		history.Replay:     {middleware.WithReplay(p.recorder)},
		history.JoinReplay: {middleware.WithJoin(p.sharer), middleware.WithReplay(p.recorder), middleware.WithCaller(user)},
		history.Requests:   {limit(quota.Requests(history.RunsPerBudget, window), monthly)},
		history.Rate:       {limit(quota.Requests(history.RunsPerBudget, window))},
		history.Tokens:     {limit(quota.Tokens(history.RunsPerBudget*tokensPerRun, window), monthly)},
		history.Cost:       {middleware.WithQuota(costBudget(p))},
		history.Transport:  {middleware.WithQuota(costBudget(p, quota.WithTransport()))},
		history.Concurrent: {limit(quota.Concurrent(history.ConcurrentRuns), monthly)},
	}
	if svc.config.Supports(history.Transaction) {
		features[history.Transaction] = []middleware.Option{middleware.WithReplay(p.transactional)}
	}
	if svc.config.Supports(history.Resume) {
		features[history.Resume] = []middleware.Option{middleware.WithJoin(p.sharer), middleware.WithResume(resume.New(p.redis), user)}
	}
	for _, route := range []history.Route{history.Slots, history.LongSlots} {
		if svc.config.Supports(route) {
			pool := must(slots.New(p.redis, slots.Config{Name: string(route) + p.poolSuffix, Size: history.PoolSize, Wait: history.Wait}))
			features[route] = []middleware.Option{middleware.WithSlots(pool, user), middleware.WithTTL(p.slotTTL)}
		}
	}
	mux, engine := http.NewServeMux(), gin.New()
	mux.Handle("/", engine)
	for route, options := range features {
		options = append([]middleware.Option{middleware.WithTTL(history.TTL), middleware.WithWait(history.Wait)}, options...)
		guard := must(middleware.NewGuard(p.locks, key, append(options, p.options...)...))
		if svc.config.Index == 0 {
			engine.POST(fmt.Sprintf("/%s/:key", route), ginlock.Wrap(guard), gin.WrapH(svc))
		} else {
			mux.Handle(fmt.Sprintf("POST /%s/{key}", route), httplock.Wrap(guard)(svc))
		}
		if route == history.Resume {
			mux.HandleFunc("GET /resume/{key}", guard.Resume)
		}
	}
	return mux
}

// costBudget has three scopes, of which only the user's can be exceeded. Output is free, so each
// run costs exactly its estimate.
func costBudget(p *product, opts ...quota.Option) *quota.Budget {
	const perRun, plenty = 300, 1e12
	limit := func(n quota.Micros) func(*http.Request) []quota.Limit {
		return func(*http.Request) []quota.Limit {
			return []quota.Limit{quota.Cost(n, window), quota.Requests(plenty, quota.PerMonth(nil))}
		}
	}
	scopes := []quota.Scope{
		{Name: "session", Subject: key, Limits: limit(plenty)},
		{Name: "user", Subject: user, Limits: limit(history.RunsPerBudget * perRun)},
		{Name: "service", Subject: keyfuncs.Const("all"), Limits: limit(plenty)},
	}
	return must(quota.For(p.redis, scopes, append(opts,
		quota.WithPrices(func(string) (quota.Price, bool) { return quota.Price{Input: perRun * 1e6}, true }),
		quota.WithEstimate(func(*http.Request, []byte) quota.Estimate { return quota.Estimate{Prompt: 1} }))...))
}

type arrivalKey struct{}

func noteArrival(next http.Handler) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		next.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), arrivalKey{}, history.Now())))
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
