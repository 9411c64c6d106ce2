//go:build soak

package stalls_test

import (
	"fmt"
	"io"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

// The tests in this file repeat rows of TestOverloadOrOutage with real load.

func directly(addr string) string { return addr }

// serveModel returns the URL of a model that streams tokens at a constant rate.
func serveModel(t *testing.T, tokens int, interval time.Duration) string {
	const chunk = `data: {"id":"chatcmpl-1","object":"chat.completion.chunk","created":1,"model":"gpt-4.1-mini","choices":[%s],"usage":%s}` + "\n\n"
	return sitetest.Serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		w.Header().Set("Content-Type", "text/event-stream")
		start := time.Now()
		for i := 0; i < tokens && r.Context().Err() == nil; i++ {
			fmt.Fprintf(w, chunk, `{"index":0,"delta":{"content":" word"},"logprobs":null,"finish_reason":null}`, "null")
			_ = http.NewResponseController(w).Flush()
			time.Sleep(time.Until(start.Add(time.Duration(i+1) * interval)))
		}

		fmt.Fprintf(w, chunk, `{"index":0,"delta":{},"finish_reason":"stop"}`, "null")
		fmt.Fprintf(w, chunk, "", fmt.Sprintf(`{"prompt_tokens":1,"completion_tokens":%d}`, tokens))
		fmt.Fprint(w, "data: [DONE]\n\n")
	}), false).URL
}

func TestPausedPodServesEveryRequest(t *testing.T) {
	const pauses, rate, seconds = 5, 1000, 11
	for _, locker := range distributedLockers {
		t.Run(locker, func(t *testing.T) {
			p := startProcess(t, locker, startServers(t, locker, directly), nil)

			p.requests.Go(func() { p.send("quick", seconds*rate, seconds*time.Second, "plain") })
			for range pauses {
				time.Sleep(time.Second)
				p.pauseFor(t, time.Second)
			}
			assert.Equal(t, map[string]int{served: seconds * rate}, p.wait())
			p.assertNoOutage(t)
		})
	}
}

func TestThrottledPodServesEveryChat(t *testing.T) {
	const chats = 300
	for _, locker := range distributedLockers {
		guards := []string{"budget"}
		if locker == "redislock" {
			guards = append(guards, "plain", "payments")
		}
		for _, guard := range guards {
			t.Run(locker+"/"+guard, func(t *testing.T) {
				p := startProcess(t, locker, startServers(t, locker, directly), nil, "-session=20s", "-model", serveModel(t, 300, 30*time.Millisecond))
				p.Throttle(20*time.Millisecond, 100*time.Millisecond)
				p.send("relay", chats, 10*time.Second, guard)
				assert.Equal(t, map[string]int{served: chats}, p.wait())
				p.assertNoOutage(t)
			})
		}
	}
}

func TestOverloadedPodCutsNoAnswer(t *testing.T) {
	const chats = 3000
	for _, locker := range []string{"redislock", "redsynclock"} {
		t.Run(locker, func(t *testing.T) {
			p := startProcess(t, locker, startServers(t, locker, directly), nil, "-model", serveModel(t, 300, 30*time.Millisecond))
			p.send("relay", chats, 5*time.Second, "budget")
			results := p.wait()
			t.Log(results)
			assert.Equal(t, chats, results[served]+results[unavailable])
			p.assertNoOutage(t)
		})
	}
}

func TestBusyPodWithAWrappedClientUsesNoFallback(t *testing.T) {
	const requests, locker = 100, "redsynclock-wrapped"
	p := startProcess(t, locker, startServers(t, locker, directly), []string{"GOMAXPROCS=1"}, "-store", redistest.Start(t).Addr())
	assert.Equal(t, served, p.post("/busy?delay=400ms&for=15s"))
	p.send("quick", requests, 0, "plain") // Only in a burst do the calls reach the deadlines of go-redis.
	results := p.wait()
	t.Log(results)
	assert.Equal(t, requests, results[served]+results[unavailable])
	p.assertNoOutage(t)
}
