// Testpod is one process of a service, for tests that pause, resume and kill it:
//
//	testpod -redis host:port -ttl 1s
//	POST /{key}?work=10s
//
// The request holds the key for the duration of the work. At its start and end, the handler writes
// its fence to a store in the same Redis. The store refuses a fence that is lower than the stored
// one. Testpod prints one line per event:
//
//	listening 127.0.0.1:1234
//	start fence=7 store=accepted
//	end fence=7 store=accepted
//	cut fence=7 store=refused at=1700000000000000000 cause=…
//	released fence=7 err=<nil>
//
// If the context is cancelled before the work ends, "cut" replaces "end", and the handler writes
// no response. "at" is the time of the cancellation in Unix nanoseconds.
//
// With -replay, responses are stored for the given duration. The Redis key
// "runs:<Idempotency-Key>" counts the handler's runs. -join lets identical requests share a
// response, and -repeatable allows a handler to run again. With -deaf, handlers ignore their
// context.
//
// With -limits, such as "slots=50,requests=400/2s,tokens=1000/month", each X-User has a quota (see
// package quota). A request then has the form
//
//	POST /{key}?work=10s&reserve=40&spend=30
//
// This request reserves 40 tokens, and settles 30 when the work ends or is cancelled. In this
// mode, Testpod stores no fence and prints nothing, because there are many requests. The first
// line of the response is flushed immediately and has the handler's start time in Unix
// milliseconds, by the Redis clock. The second line has the result of Settle:
//
//	began 1700000000000
//	settled <nil>
//
// On SIGTERM, Testpod finishes all requests and exits.
//
//	GET /cpu
//
// returns the CPU time that the process has used, such as "1.25s".
package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/replay"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()

	addr := flag.String("redis", "", "host:port of Redis")
	ttl := flag.Duration("ttl", time.Second, "TTL of a lease")
	keep := flag.Duration("replay", 0, "how long responses are kept; 0: none are")
	joins := flag.Bool("join", false, "equal requests share a response")
	deaf := flag.Bool("deaf", false, "handlers ignore their context")
	repeatable := flag.Bool("repeatable", false, "handlers may run again")
	var limits limits
	flag.Var(&limits, "limits", "quota limits for each X-User")
	flag.Parse()

	rdb := redis.NewClient(&redis.Options{Addr: *addr})
	locks, err := redislock.New(rdb)
	if err != nil {
		log.Fatal(err)
	}

	opts := []middleware.Option{middleware.WithTTL(*ttl), middleware.WithWait(2 * time.Minute), middleware.WithObserver(released)}
	if *keep > 0 {
		var how []replay.Option
		if *repeatable {
			how = append(how, replay.WithRepeatable())
		}
		opts = append(opts, middleware.WithReplay(replay.New(locks, *keep, how...)))
	}
	if *joins {
		opts = append(opts, middleware.WithJoin(join.New(locks)))
	}

	var handler http.Handler = pod{rdb, *deaf}
	if limits != nil {
		handler = spender{rdb}
		opts = append(opts, middleware.WithQuota(limits.budget(locks)), middleware.WithObserver(func(context.Context, lock.Event) {}))
	}

	guard := httplock.New(locks, keyfuncs.PathValue("key"), opts...)
	mux := http.NewServeMux()
	mux.Handle("POST /{key}", guard(handler))
	mux.HandleFunc("GET /cpu", cpu)

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("listening %s\n", listener.Addr())

	srv := &http.Server{Handler: mux}
	go func() {
		if err := srv.Serve(listener); err != http.ErrServerClosed {
			log.Fatal(err)
		}
	}()

	<-ctx.Done()
	if err := srv.Shutdown(context.Background()); err != nil {
		log.Fatal(err)
	}
	if err := locks.Close(); err != nil {
		log.Fatal(err)
	}
}

func cpu(w http.ResponseWriter, _ *http.Request) {
	var used syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &used); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	_, _ = fmt.Fprint(w, time.Duration(used.Utime.Nano()+used.Stime.Nano()))
}

// released prints the result of each release.
func released(_ context.Context, e lock.Event) {
	if e, ok := e.(lock.Released); ok {
		fmt.Printf("released fence=%d err=%v\n", e.Fence, e.Err)
	}
}

type pod struct {
	rdb  *redis.Client
	deaf bool
}

func (p pod) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	work, err := time.ParseDuration(r.FormValue("work"))
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}

	if k := r.Header.Get("Idempotency-Key"); k != "" {
		if err := p.rdb.Incr(r.Context(), "runs:"+k).Err(); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
	}

	lease, _ := lock.From(r.Context())
	fmt.Printf("start fence=%d store=%s\n", lease.Fence(), p.store(r.Context(), lease))

	finished := time.NewTimer(work)
	defer finished.Stop()
	done := r.Context().Done()
	if p.deaf {
		done = nil
	}

	select {
	case <-finished.C:
		fmt.Printf("end fence=%d store=%s\n", lease.Fence(), p.store(r.Context(), lease))
		text := fmt.Sprintf("fence=%d\n", lease.Fence())
		w.Header().Set("Content-Length", strconv.Itoa(len(text))) // Marks the response as complete even after a cancellation.
		_, _ = io.WriteString(w, text)
	case <-done:
		at := time.Now()
		// Simulate a handler that writes to the store after its context is cancelled.
		stored := p.store(context.WithoutCancel(r.Context()), lease)
		fmt.Printf("cut fence=%d store=%s at=%d cause=%v\n", lease.Fence(), stored, at.UnixNano(), context.Cause(r.Context()))
	}
}

// noteFence stores a fence, unless the store has a greater one.
var noteFence = redis.NewScript(`
if tonumber(redis.call('HGET', KEYS[1], 'fence') or 0) > tonumber(ARGV[1]) then
  return 'refused'
end
redis.call('HSET', KEYS[1], 'fence', ARGV[1])
return 'accepted'`)

func (p pod) store(ctx context.Context, lease lock.Lease) string {
	answer, err := noteFence.Run(ctx, p.rdb, []string{"store:" + lease.Key()}, lease.Fence()).Text()
	if err != nil {
		return "failed"
	}
	return answer
}
