package main

import (
	"math/rand/v2"
	"net/http"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
)

// An audit retries each successful request that has an Idempotency-Key. It runs after
// every fault, because a later loss of data would excuse all missing results.
type audit struct {
	load    *load
	audited map[string]bool // by run ID

	mu      sync.Mutex
	retries []history.Retry
}

// retryNew retries the requests that have succeeded since the previous call.
func (a *audit) retryNew() {
	var clients sync.WaitGroup
	for i, resp := range a.load.recorded() {
		if resp.Request.IdempotencyKey == "" || !resp.Succeeded() || len(resp.Events) == 0 || a.audited[resp.RunID()] {
			continue
		}
		a.audited[resp.RunID()] = true
		c := &client{a.load, rand.New(rand.NewPCG(uint64(i), 0))}
		clients.Go(func() {
			last := c.awaitResult(resp.Request)
			a.mu.Lock()
			defer a.mu.Unlock()
			a.retries = append(a.retries, history.Retry{RunID: resp.RunID(), Last: last})
		})
	}
	clients.Wait()
}

// awaitResult repeats req for a few seconds, because a pod can still be writing the result.
func (c *client) awaitResult(req history.Request) (resp history.Response) {
	const attempts, pause = 16, 250 * time.Millisecond
	for range attempts {
		resp = c.exchange(history.Response{Request: req}, clientTimeout, allEvents)
		if resp.Succeeded() || resp.Status == http.StatusUnprocessableEntity {
			break
		}
		pace(pause)
	}
	return resp
}
