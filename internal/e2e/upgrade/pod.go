// Command upgrade is the pod that the upgrade tests run in two versions: built
// from a release, and built from the current source. This file may use only the API
// of the first release.
//
//	upgrade SETUP SERVER_ADDRESS WORK_URL
//
// Each handler calls WORK_URL and relays the response. The test serves that URL,
// so it sees every run of a handler and decides when the run ends.
package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/replay"
)

const (
	monthlyTokens  = 100
	reservedTokens = 40 // per request
)

// setups add the routes of a pod that uses the server at addr. The files for later
// releases add entries.
var setups = map[string]func(p *pod, addr string){"redislock": (*pod).useRedislock}

// laterRoutes has the routes that later releases add to a setup.
var laterRoutes = make(map[string][]func(*pod))

// newBudget is replaced in later releases.
var newBudget = func(_ *pod, store *redislock.Locker, limits func(*http.Request) []quota.Limit, estimate quota.Option) *quota.Budget {
	return quota.New(store, subject, limits, estimate)
}

func subject(*http.Request) (string, error) { return "ann", nil }

type pod struct {
	mux     http.ServeMux
	workURL string
	locks   lock.Locker
}

func main() {
	if len(os.Args) != 4 || setups[os.Args[1]] == nil {
		log.Fatal("usage: upgrade SETUP SERVER_ADDRESS WORK_URL")
	}
	p := &pod{workURL: os.Args[3]}
	setups[os.Args[1]](p, os.Args[2])
	for _, add := range laterRoutes[os.Args[1]] {
		add(p)
	}
	p.route("wait", p.relay, middleware.WithWait(time.Minute))
	p.route("reject", p.relay, middleware.WithWait(0))
	p.route("interrupt", p.relay, middleware.WithInterrupt(time.Minute))

	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	fmt.Printf("listening on http://%s\n", listener.Addr())
	log.Fatal(http.Serve(listener, &p.mux))
}

func (p *pod) useRedislock(addr string) {
	locks := must(redislock.New(redisClient(addr)))
	p.locks = locks
	p.route("join", p.relay, middleware.WithJoin(join.New(locks)))
	p.useRedisStore(locks)
}

func (p *pod) useRedisStore(store *redislock.Locker) {
	limits := func(*http.Request) []quota.Limit {
		return []quota.Limit{quota.Tokens(monthlyTokens, quota.PerMonth(nil))}
	}
	estimate := func(*http.Request, []byte) quota.Estimate { return quota.Estimate{Prompt: reservedTokens} }
	p.route("budget", p.relay, middleware.WithQuota(newBudget(p, store, limits, quota.WithEstimate(estimate))))
	p.route("replay", p.relay, middleware.WithReplay(replay.New(store, time.Hour, replay.WithUnkeyed(time.Hour))))
}

// prefixEnv names the prefix that a hook of the pod's Redis client adds to keys.
const prefixEnv = "REQLOCK_TEST_HOOK_PREFIX"

// redisClient returns a Cluster client if addr is a list with commas.
func redisClient(addr string) redis.UniversalClient {
	client := redis.NewUniversalClient(&redis.UniversalOptions{Addrs: strings.Split(addr, ",")})
	if prefix := os.Getenv(prefixEnv); prefix != "" {
		client.AddHook(prefixHook(prefix))
	}
	return client
}

// A prefixHook renames only the keys that have the type string, as most such hooks do.
type prefixHook string

func (prefixHook) DialHook(next redis.DialHook) redis.DialHook { return next }

func (h prefixHook) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, cmd redis.Cmder) error {
		h.rename(cmd.Args())
		return next(ctx, cmd)
	}
}

func (h prefixHook) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return func(ctx context.Context, cmds []redis.Cmder) error {
		for _, cmd := range cmds {
			h.rename(cmd.Args())
		}
		return next(ctx, cmds)
	}
}

func (h prefixHook) rename(args []any) {
	var keys []any
	switch args[0] {
	case "eval", "evalsha":
		keys = args[3 : 3+args[2].(int)]
	case "get", "set", "del":
		keys = args[1:2]
	}

	for i, key := range keys {
		if name, ok := key.(string); ok {
			keys[i] = string(h) + name
		}
	}
}

// route guards handler at /name/{key}.
func (p *pod) route(name string, handler http.HandlerFunc, option middleware.Option) *middleware.Guard {
	// The TTL outlasts the test, so an expiry cannot hide a failed release.
	guard := must(middleware.NewGuard(p.locks, keyfuncs.PathValue("key"), middleware.WithTTL(5*time.Minute), option))
	p.mux.Handle("POST /"+name+"/{key}", httplock.Wrap(guard)(handler))
	return guard
}

// relay responds with the body from the work URL: as an event stream if the query
// has the parameter "stream", and otherwise as JSON.
func (p *pod) relay(w http.ResponseWriter, r *http.Request) {
	req := must(http.NewRequestWithContext(r.Context(), http.MethodPost, p.workURL, nil))
	lease, _ := lock.From(r.Context())
	req.Header.Set("Fence", fmt.Sprint(lease.Fence()))
	req.Header.Set("Key", r.PathValue("key"))
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return // The request was interrupted, and the guard responds.
	}
	defer resp.Body.Close()
	if r.URL.Query().Has("stream") {
		err = copyEvents(w, resp.Body)
	} else {
		w.Header().Set("Content-Type", "application/json")
		w.Header().Set("Location", "/orders/7")
		w.WriteHeader(http.StatusCreated)
		_, err = io.Copy(w, resp.Body)
	}
	if err != nil {
		panic(http.ErrAbortHandler)
	}
}

// copyEvents sends each line of source as one event.
func copyEvents(w http.ResponseWriter, source io.Reader) error {
	w.Header().Set("Content-Type", "text/event-stream")
	lines := bufio.NewScanner(source)
	for lines.Scan() {
		fmt.Fprintf(w, "data: %s\n\n", lines.Bytes())
		if err := http.NewResponseController(w).Flush(); err != nil {
			return err
		}
	}
	return lines.Err()
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
