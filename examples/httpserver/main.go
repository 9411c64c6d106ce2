// Httpserver is a net/http payment service. It handles the requests for each
// order one after another, in all processes that share a Redis or a ZooKeeper.
//
//	go run ./examples/httpserver -redis localhost:6379
//	curl -X POST localhost:8081/orders/42/pay
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"net"
	"net/http"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/logging"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/zklock"
)

func main() {
	listen := flag.String("listen", "127.0.0.1:8081", "`address` to listen on")
	addr := flag.String("redis", "", "Redis `address`, such as localhost:6379 (default: lock in this process only)")
	redisWait := flag.Duration("redis-wait", 10*time.Second, "how long to wait for Redis at start-up")
	redisTimeout := flag.Duration("redis-timeout", 500*time.Millisecond, "time limit of one Redis command")
	outageWait := flag.Duration("outage-wait", 0, "how long a request waits for an unavailable Redis or ZooKeeper before it gets 503")
	kind := flag.String("locker", "redislock", "`kind` of Locker on Redis, redislock or redsynclock; all pods must use the same")
	zookeeper := flag.String("zookeeper", "", "comma-separated ZooKeeper `addresses`, to use instead of Redis")
	flag.Parse()

	// These errors omit the value, because it can contain a password.
	if flag.NArg() > 0 {
		log.Fatal("unexpected argument: -redis and the other flags take one value each")
	}
	if *addr != "" && !isRedisAddr(*addr) {
		log.Fatal("-redis: must be host:port, without a scheme or a password")
	}
	if strings.ContainsAny(*zookeeper, "@=") {
		log.Fatal("-zookeeper: must be a list of host:port, without a password")
	}

	newLocker, known := redisLockers[*kind]
	if !known {
		log.Fatalf("-locker %q: must be redislock or redsynclock", *kind)
	}
	if *outageWait != 0 && *outageWait < time.Millisecond {
		log.Fatalf("-outage-wait %v: must be 0 or at least 1ms", *outageWait)
	}

	var locks lock.Locker = memlock.New()
	switch {
	case *zookeeper != "" && *addr != "":
		log.Fatal("use either -redis or -zookeeper")
	case *zookeeper != "":
		shared, err := zklock.New(strings.Split(*zookeeper, ","))
		if err != nil {
			log.Fatal(err)
		}
		defer shared.Close()
		locks = shared
	case *addr == "":
		log.Print("no -redis: locking in this process only; -locker has no effect")
	default:
		logging.Disable() // go-redis logs every failed dial. The Locker logs an outage once.
		if err := awaitRedis(*addr, *redisWait); err != nil {
			log.Fatalf("cannot use Redis at %s: %v", *addr, err)
		}
		rdb := redis.NewClient(&redis.Options{Addr: *addr})
		defer rdb.Close()
		shared, err := newLocker(rdb, *redisTimeout)
		if err != nil {
			log.Fatal(err)
		}
		defer shared.Close()
		locks = shared
	}

	l, err := net.Listen("tcp", *listen)
	if err != nil {
		log.Fatal(err)
	}
	log.Printf("try: curl -X POST http://%s/orders/42/pay", l.Addr())
	srv := &http.Server{Handler: newHandler(locks, *outageWait), ReadHeaderTimeout: 5 * time.Second, ReadTimeout: 30 * time.Second}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	drained := make(chan error, 1)
	context.AfterFunc(ctx, func() {
		stop() // A second signal ends the process.
		log.Print("shutting down after the running requests")
		drained <- srv.Shutdown(context.Background())
	})
	if err := srv.Serve(l); !errors.Is(err, http.ErrServerClosed) {
		log.Fatal(err)
	}
	<-drained // The Locker must stay open until all handlers have returned.
}

func newHandler(locks lock.Locker, outageWait time.Duration) http.Handler {
	key := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.PathValue("order"))
	guarded := httplock.New(locks, key,
		middleware.WithOutageWait(outageWait),
		middleware.WithDetach(time.Minute)) // A disconnect does not cancel a running payment.
	mux := http.NewServeMux()
	mux.Handle("POST /orders/{order}/pay", guarded(http.HandlerFunc(pay)))
	return mux
}

func pay(w http.ResponseWriter, r *http.Request) {
	// A process can be paused for so long that its lease expires. The fence
	// protects the database from such a holder: each lease of an order has a
	// higher fence, and the update rejects a lower one.
	//
	//	UPDATE orders SET paid = true, fence = $2
	//	WHERE id = $1 AND NOT paid AND fence <= $2
	lease, _ := lock.From(r.Context())
	select {
	case <-time.After(500 * time.Millisecond): // simulates the call to the bank
		fmt.Fprintf(w, "order %s: paid, fence %d\n", r.PathValue("order"), lease.Fence())
	case <-r.Context().Done(): // The lease is lost, or the limit of WithDetach has passed.
	}
}
