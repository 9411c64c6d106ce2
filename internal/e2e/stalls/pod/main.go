// Command pod is the service that the tests of package stalls pause, throttle and overload. Its
// Locker has the default options.
//
//	POST /plain/{key}     a plain guard with a fallback
//	POST /chat/{key}      preset.Chat with a budget; it relays an answer through OpenAI's SDK
//	POST /unguarded/{key} the same handler without a guard
//	POST /spin?n=&for=    keeps n goroutines busy
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"net"
	"net/http"
	"strconv"
	"strings"
	"time"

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
	storeAddr = flag.String("store", "", "the Redis of a chat's stores, if the Locker has none")
	modelURL  = flag.String("model", "", "the URL of the model")
)

func main() {
	flag.Parse()
	locks, err := openLocker(*kind, strings.Split(*addrs, ","))
	if err != nil {
		log.Fatal(err)
	}
	key := keyfuncs.PathValue("key")
	chat, err := newChatGuard(locks, key)
	if err != nil {
		log.Fatal(err)
	}
	plain := httplock.New(locks, key, middleware.WithFallback(memlock.New()))

	mux := http.NewServeMux()
	mux.Handle("POST /plain/{key}", plain(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})))
	mux.Handle("POST /chat/{key}", httplock.Wrap(chat)(relay(quota.Transport(nil))))
	mux.Handle("POST /unguarded/{key}", relay(http.DefaultTransport))
	mux.HandleFunc("POST /spin", spin)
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
	case "redsynclock":
		return redsynclock.New(clients[0])
	case "redsynclock-quorum":
		return redsynclock.NewQuorum(clients)
	case "zklock":
		return zklock.New(addrs)
	case "pglock":
		pool, err := pgxpool.New(context.Background(), addrs[0])
		if err != nil {
			return nil, err
		}
		return pglock.New(pool)
	}
	return nil, fmt.Errorf("unknown Locker %q", kind)
}

func newChatGuard(locks lock.Locker, key keyfuncs.Func) (_ *middleware.Guard, err error) {
	config, store := preset.ChatConfig{User: key, Session: key}, locks
	if *storeAddr != "" {
		store, err = openLocker("redislock", []string{*storeAddr})
		config.Store = store
	}
	monthly := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Tokens(1e6, quota.PerMonth(nil))} }
	budget, budgetErr := quota.For(store, []quota.Scope{{Name: "user", Subject: key, Limits: monthly}}, quota.WithTransport())
	if err := errors.Join(err, budgetErr); err != nil {
		return nil, err
	}
	return preset.Chat(locks, config, middleware.WithQuota(budget))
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

func spin(_ http.ResponseWriter, r *http.Request) {
	n, _ := strconv.Atoi(r.FormValue("n"))
	d, _ := time.ParseDuration(r.FormValue("for"))
	end := time.Now().Add(d)
	for range n {
		go func() {
			for time.Now().Before(end) {
			}
		}()
	}
}
