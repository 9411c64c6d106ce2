// Command pod is the service that the tests of package stalls pause, throttle and overload. Its
// Locker has the default options. A guard is plain, chat, payments or webhook, each with a
// fallback, or budget, which is preset.Chat with a budget.
//
//	POST /quick/{guard}/{key}  responds immediately
//	POST /hold/{guard}/{key}   streams one event, and the last one after /finish
//	POST /relay/{guard}/{key}  relays an answer through OpenAI's SDK
//	POST /backlog?for=         makes the handlers of /hold write without a pause
//	POST /finish               ends the handlers of /hold
//	POST /busy?delay=&for=     makes each goroutine wait for a processor; needs GOMAXPROCS=1
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"net"
	"net/http"
	"strings"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/openai/openai-go/v3"
	"github.com/openai/openai-go/v3/option"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/zklock"
)

var (
	kind      = flag.String("locker", "redislock", "the Locker's package")
	addrs     = flag.String("addrs", "", "the Locker's servers, separated by commas")
	storeAddr = flag.String("store", "", "the Redis for the stores that the Locker does not have")
	session   = flag.Duration("session", lock.DefaultTTL, "the session timeout of zklock")
	modelURL  = flag.String("model", "", "the URL of the model")
)

func main() {
	flag.Parse()
	locks, err := openLocker(*kind, strings.Split(*addrs, ","))
	if err != nil {
		log.Fatal(err)
	}
	guards, err := newGuards(locks)
	if err != nil {
		log.Fatal(err)
	}
	mux, streams := http.NewServeMux(), newStreams()
	for name, guard := range guards {
		wrap, transport := httplock.Wrap(guard), http.DefaultTransport
		if name == "budget" {
			transport = quota.Transport(nil)
		}
		mux.Handle("POST /quick/"+name+"/{key}", wrap(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusOK) })))
		mux.Handle("POST /hold/"+name+"/{key}", wrap(http.HandlerFunc(streams.hold)))
		mux.Handle("POST /relay/"+name+"/{key}", wrap(relay(transport)))
	}
	mux.HandleFunc("POST /backlog", streams.startBacklog)
	mux.HandleFunc("POST /finish", streams.finish)
	mux.HandleFunc("POST /busy", delayGoroutines)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("listening on %s\n", listener.Addr())
	log.Fatal(http.Serve(listener, mux))
}

func openLocker(kind string, addrs []string) (lock.Locker, error) {
	var clients []redis.UniversalClient
	for _, addr := range addrs {
		clients = append(clients, redis.NewClient(&redis.Options{Addr: addr}))
	}
	switch kind {
	case "redislock":
		return redislock.New(clients[0])
	case "redislock-quorum":
		return redislock.NewQuorum(clients)
	case "redislock-cluster":
		return redislock.New(newCluster(addrs))
	case "redsynclock-cluster":
		return redsynclock.New(newCluster(addrs))
	case "redsynclock":
		return redsynclock.New(clients[0])
	case "redsynclock-wrapped":
		return redsynclock.New(struct{ redis.UniversalClient }{clients[0]})
	case "redsynclock-quorum":
		return redsynclock.NewQuorum(clients)
	case "zklock":
		return zklock.New(addrs, zklock.WithSessionTimeout(*session))
	case "pglock":
		pool, err := pgxpool.New(context.Background(), addrs[0])
		if err != nil {
			return nil, err
		}
		return pglock.New(pool)
	}
	return nil, fmt.Errorf("unknown Locker %q", kind)
}

// newCluster divides the hash slots between independent servers. Unlike the nodes of a real Cluster,
// those can be behind proxies.
func newCluster(addrs []string) *redis.ClusterClient {
	const slots = 1 << 14
	var ranges []redis.ClusterSlot
	for i, addr := range addrs {
		ranges = append(ranges, redis.ClusterSlot{Start: i * slots / len(addrs), End: (i+1)*slots/len(addrs) - 1, Nodes: []redis.ClusterNode{{Addr: addr}}})
	}
	return redis.NewClusterClient(&redis.ClusterOptions{ClusterSlots: func(context.Context) ([]redis.ClusterSlot, error) { return ranges, nil }})
}

func newGuards(locks lock.Locker) (map[string]*middleware.Guard, error) {
	streams, records := locks, locks
	if *storeAddr != "" {
		store, err := openLocker("redislock", []string{*storeAddr})
		if err != nil {
			return nil, err
		}
		streams = store
		if *kind == "zklock" || *kind == "redsynclock-wrapped" {
			records = store
		}
	}
	key, fallback := keyfuncs.PathValue("key"), middleware.WithFallback(memlock.New())
	monthly := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Tokens(1e6, quota.PerMonth(nil))} }
	budget, err := quota.For(streams, []quota.Scope{{Name: "user", Subject: key, Limits: monthly}}, quota.WithTransport())
	if err != nil {
		return nil, err
	}
	chat := preset.ChatConfig{User: key, Session: key, Store: streams}
	webhook := preset.WebhookConfig{Source: "shop", EventID: key, Verify: func(*http.Request, []byte) error { return nil }, Store: records}

	guards := make(map[string]*middleware.Guard)
	var errs [5]error
	guards["plain"], errs[0] = middleware.NewGuard(locks, key, fallback)
	guards["chat"], errs[1] = preset.Chat(locks, chat, fallback)
	guards["budget"], errs[2] = preset.Chat(locks, chat, middleware.WithQuota(budget))
	guards["payments"], errs[3] = preset.Payments(locks, preset.PaymentsConfig{User: key, Resource: key, Store: records}, fallback)
	guards["webhook"], errs[4] = preset.Webhook(locks, webhook, fallback)
	return guards, errors.Join(errs[:]...)
}

func relay(transport http.RoundTripper) http.HandlerFunc {
	model := openai.NewClient(option.WithBaseURL(*modelURL), option.WithAPIKey("none"), option.WithHTTPClient(&http.Client{Transport: transport}))
	params := openai.ChatCompletionNewParams{
		Model: "gpt-4.1-mini", MaxCompletionTokens: openai.Int(1000),
		Messages: []openai.ChatCompletionMessageParamUnion{openai.UserMessage("Hello")},
	}
	return func(w http.ResponseWriter, r *http.Request) {
		stream := model.Chat.Completions.NewStreaming(r.Context(), params)
		defer stream.Close()
		if err := stream.Err(); err != nil {
			http.Error(w, err.Error(), http.StatusBadGateway)
			return
		}
		w.Header().Set("Content-Type", "text/event-stream")
		for stream.Next() {
			fmt.Fprintf(w, "data: %s\n\n", stream.Current().RawJSON())
			_ = http.NewResponseController(w).Flush()
		}
		if stream.Err() == nil {
			fmt.Fprint(w, "data: [DONE]\n\n")
		}
	}
}
