// Faultpods runs two pods with a chat and payments, and counts their handlers. It uses only
// released API, so a test can also compile it against a release. Its argument is the address of Redis.
package main

import (
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func main() {
	handlers := &counter{counts: map[string]count{}}
	fmt.Println("pods:", startPod(handlers), startPod(handlers))
	select {}
}

func startPod(handlers *counter) (url string) {
	// With the default timeout, a released Locker can mistake a busy machine for an outage.
	locks := must(redislock.New(redis.NewClient(&redis.Options{Addr: os.Args[1]}), redislock.WithTimeout(20*time.Second)))
	user, id := keyfuncs.Const("ann"), keyfuncs.PathValue("id")
	chat := must(preset.Chat(locks, preset.ChatConfig{User: user, Session: id}))
	payments := must(preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: id}))

	mux := http.NewServeMux()
	mux.Handle("POST /pay/{id}", httplock.Wrap(payments)(handlers.wrap(pay)))
	mux.Handle("POST /chat/{id}", httplock.Wrap(chat)(handlers.wrap(answer)))
	mux.HandleFunc("GET /stream/{id}", chat.Resume)
	mux.HandleFunc("POST /stop/{id}", chat.Stop)
	mux.HandleFunc("GET /state/{id}", func(w http.ResponseWriter, r *http.Request) {
		_ = json.NewEncoder(w).Encode(handlers.add(r.PathValue("id"), 0, 0))
	})
	return httptest.NewServer(mux).URL
}

// readMessage returns the body. The message "slow" delays the header by more than the client's
// patience, on the fast clock of the simulation.
func readMessage(r *http.Request) string {
	body, _ := io.ReadAll(r.Body)
	if string(body) == "slow" {
		time.Sleep(1500 * time.Millisecond)
	}
	return string(body)
}

func pay(w http.ResponseWriter, r *http.Request) {
	readMessage(r)
	_, _ = io.WriteString(w, "paid")
}

// answer streams six words without a final event, so only the stream route can confirm the end.
// For the message "endless", answer then waits for its Stop.
func answer(w http.ResponseWriter, r *http.Request) {
	message := readMessage(r)
	w.Header().Set("Content-Type", "text/event-stream")
	for i := range 6 {
		fmt.Fprintf(w, "data: w%d\n\n", i)
		_ = http.NewResponseController(w).Flush()
		time.Sleep(10 * time.Millisecond)
	}
	if message == "endless" {
		<-r.Context().Done()
	}
}

// A counter counts the handlers of each ID.
type counter struct {
	mu     sync.Mutex
	counts map[string]count
}

type count struct {
	Runs    int `json:"runs"`
	Running int `json:"running"`
}

func (c *counter) wrap(handler http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		c.add(r.PathValue("id"), 1, 1)
		defer c.add(r.PathValue("id"), 0, -1)
		handler(w, r)
	}
}

func (c *counter) add(id string, runs, running int) count {
	c.mu.Lock()
	defer c.mu.Unlock()
	old := c.counts[id]
	c.counts[id] = count{Runs: old.Runs + runs, Running: old.Running + running}
	return c.counts[id]
}

func must[T any](v T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return v
}
