// Command footprint is the pod whose memory and CPU time the benchmarks in this directory
// measure.
//
//	footprint [-redsync] [-model ADDRESS] REDIS_ADDRESS
//
// POST /all/{chat} has join, replay, resume and a token quota with their default options.
// POST /click/{chat} has preset.DoubleClick, and POST /none/{chat} has no guard.
// The query sets the answer: tokens=300&pause=20ms. hold=3s delays its end.
//
// Under /sdk, the same routes get the answer from another pod, through OpenAI's SDK. The guard is
// then preset.Chat with a budget. history=100000 adds that number of bytes to the prompt.
package main

import (
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/openai/openai-go/v3"
	"github.com/openai/openai-go/v3/option"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/resume"
)

func main() {
	redsync := flag.Bool("redsync", false, "use redsynclock instead of redislock")
	model := flag.String("model", "", "address of the pod that plays the model")
	flag.Parse()
	if flag.NArg() != 1 {
		log.Fatal("usage: footprint [-redsync] [-model ADDRESS] REDIS_ADDRESS")
	}
	client := redis.NewClient(&redis.Options{Addr: flag.Arg(0)})
	var locks lock.Locker
	if *redsync {
		locks = must(redsynclock.New(client))
	} else {
		locks = must(redislock.New(client))
	}
	chat := keyfuncs.PathValue("chat")
	limits := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Tokens(1e9, time.Hour)} }
	scopes := []quota.Scope{{Subject: chat, Limits: limits}}
	all := must(middleware.NewGuard(locks, chat,
		middleware.WithJoin(must(join.For(locks))),
		middleware.WithReplay(must(replay.For(locks, time.Hour))),
		middleware.WithResume(must(resume.For(locks)), chat),
		middleware.WithQuota(must(quota.For(locks, scopes)))))
	chats := must(preset.Chat(locks, preset.ChatConfig{User: chat, Session: chat},
		middleware.WithQuota(must(quota.For(locks, scopes, quota.WithTransport())))))
	clicks := must(preset.DoubleClick(locks, preset.DoubleClickConfig{User: chat, Resource: chat}))

	mux := http.NewServeMux()
	mux.Handle("POST /all/{chat}", httplock.Wrap(all)(http.HandlerFunc(answer)))
	mux.HandleFunc("GET /all/{chat}", all.Resume)
	mux.Handle("POST /click/{chat}", httplock.Wrap(clicks)(http.HandlerFunc(answer)))
	mux.HandleFunc("POST /none/{chat}", answer)
	mux.Handle("POST /sdk/all/{chat}", httplock.Wrap(chats)(relay(*model, quota.Transport(nil))))
	mux.Handle("POST /sdk/none/{chat}", relay(*model, http.DefaultTransport))
	mux.HandleFunc("POST /v1/chat/completions", answer)
	mux.HandleFunc("GET /cpu", func(w http.ResponseWriter, _ *http.Request) {
		var usage syscall.Rusage
		if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
			log.Fatal(err)
		}
		fmt.Fprint(w, usage.Utime.Nano()+usage.Stime.Nano())
	})
	mux.HandleFunc("GET /memory", func(w http.ResponseWriter, _ *http.Request) {
		runtime.GC()
		runtime.GC() // The second collection empties each sync.Pool.
		var stats runtime.MemStats
		runtime.ReadMemStats(&stats)
		fmt.Fprint(w, stats.HeapAlloc, stats.Mallocs)
	})
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	fmt.Printf("listening on %s\n", listener.Addr())
	log.Fatal(http.Serve(smallSendBuffers{listener}, mux))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// smallSendBuffers stops the kernel from absorbing megabytes for each stalled client on loopback.
type smallSendBuffers struct{ net.Listener }

func (l smallSendBuffers) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err == nil {
		err = conn.(*net.TCPConn).SetWriteBuffer(64 << 10)
	}
	return conn, err
}

// answer streams chat chunks of about 300 bytes. Each has a random word and, like OpenAI's
// chunks, random padding.
func answer(w http.ResponseWriter, r *http.Request) {
	_, _ = io.Copy(io.Discard, r.Body)
	tokens, _ := strconv.Atoi(r.URL.Query().Get("tokens"))
	pause, _ := time.ParseDuration(r.URL.Query().Get("pause"))
	w.Header().Set("Content-Type", "text/event-stream")
	head := fmt.Sprintf(`data: {"id":"chatcmpl-%s","object":"chat.completion.chunk","created":%d,"model":"gpt-4o-2024-08-06",`+
		`"system_fingerprint":"fp_%s","choices":[`, letters(29), time.Now().Unix(), letters(10))
	start := time.Now()
	for i := 0; i < tokens && r.Context().Err() == nil; i++ {
		n := 2 + rand.IntN(7)
		fmt.Fprintf(w, `%s{"index":0,"delta":{"content":" %s"},"logprobs":null,"finish_reason":null}],"usage":null,"obfuscation":"%s"}`+"\n\n",
			head, letters(n), letters(10-n))
		w.(http.Flusher).Flush()
		time.Sleep(time.Until(start.Add(time.Duration(i+1) * pause)))
	}
	hold, _ := time.ParseDuration(r.URL.Query().Get("hold"))
	time.Sleep(hold)
	fmt.Fprintf(w, `%s{"index":0,"delta":{},"finish_reason":"stop"}]}`+"\n\n", head)
	fmt.Fprintf(w, `%s],"usage":{"prompt_tokens":1,"completion_tokens":%d,"total_tokens":%d}}`+"\n\n", head, tokens, tokens+1)
	fmt.Fprint(w, "data: [DONE]\n\n")
}

// relay returns a handler that streams the model's answer through OpenAI's SDK.
func relay(model string, transport http.RoundTripper) http.HandlerFunc {
	client := openai.NewClient(
		option.WithBaseURL("http://"+model+"/v1"), option.WithAPIKey("none"), option.WithHTTPClient(&http.Client{Transport: transport}))
	return func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		query := r.URL.Query()
		history, _ := strconv.Atoi(query.Get("history"))
		prompt := openai.UserMessage(strings.Repeat("word ", history/5) + "Hi")
		params := openai.ChatCompletionNewParams{Model: "gpt-4o", Messages: []openai.ChatCompletionMessageParamUnion{prompt}}
		stream := client.Chat.Completions.NewStreaming(r.Context(), params,
			option.WithQuery("tokens", query.Get("tokens")), option.WithQuery("pause", query.Get("pause")), option.WithQuery("hold", query.Get("hold")))
		defer stream.Close()
		if err := stream.Err(); err != nil {
			http.Error(w, err.Error(), http.StatusBadGateway)
			return
		}
		w.Header().Set("Content-Type", "text/event-stream")
		for stream.Next() {
			fmt.Fprintf(w, "data: %s\n\n", stream.Current().RawJSON())
			w.(http.Flusher).Flush()
		}
		if stream.Err() == nil {
			fmt.Fprint(w, "data: [DONE]\n\n")
		}
	}
}

func letters(n int) []byte {
	text := make([]byte, n)
	for i := range text {
		text[i] = 'a' + byte(rand.IntN(26))
	}
	return text
}
