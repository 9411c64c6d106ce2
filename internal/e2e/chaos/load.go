package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
)

// A workload starts a scenario at random intervals. It does not wait for
// earlier scenarios, so a paused pod does not stop the load on the others.
type workload struct {
	route    history.Route
	key      string
	interval time.Duration
	maxSteps int
	scenario func(c *client, req history.Request)
}

var workloads = []workload{
	{history.Lock, "hot", 50 * time.Millisecond, 3, single},
	{history.Lock, "long", 500 * time.Millisecond, int(history.TTL * 3 / 2 / history.StepTime), single},
	{history.Register, "register", 100 * time.Millisecond, 4, single},
	{history.Interrupt, "interrupt", 200 * time.Millisecond, 12, single},
	{history.Fallback, "fallback", 150 * time.Millisecond, 8, single},
	{history.Join, "join", 400 * time.Millisecond, 8, duplicates},
	{history.Replay, "replay", 250 * time.Millisecond, 6, retries},
	{history.Replay, "payment", 300 * time.Millisecond, 24, keyed}, // usually running when a fault starts
	{history.JoinReplay, "join-replay", 300 * time.Millisecond, 8, retries},
	{history.Transaction, "transaction", 300 * time.Millisecond, 6, retries},
	{history.Resume, "resume", 500 * time.Millisecond, 24, reconnects},
	{history.Requests, "requests", 500 * time.Millisecond, 2, spend},
	{history.Rate, "rate", 500 * time.Millisecond, 2, spend},
	{history.Tokens, "tokens", 500 * time.Millisecond, 2, spend},
	{history.Cost, "cost", 500 * time.Millisecond, 2, spend},
	{history.Transport, "transport", 500 * time.Millisecond, 2, spend},
	{history.Concurrent, "concurrent", 500 * time.Millisecond, 6, spend},
	{history.Slots, "slots", 500 * time.Millisecond, 60, crowd},
}

func single(c *client, req history.Request) { c.post(req) }

func keyed(c *client, req history.Request) {
	req.IdempotencyKey = req.Body.Text
	c.post(req)
}

// checkout sends a payment. If its handler starts, the client retries until the response is final.
func checkout(c *client, req history.Request) {
	if c.send(history.Response{Request: req}, clientTimeout, allEvents).Status == http.StatusOK {
		retryUntilFinal(c, req)
	}
}

func retryUntilFinal(c *client, req history.Request) {
	const attempts, pause = 60, 200 * time.Millisecond
	for range attempts {
		resp := c.send(history.Response{Request: req}, clientTimeout, allEvents)
		if resp.Succeeded() || resp.Status == http.StatusConflict && resp.Reason != "in_progress" {
			return
		}
		pace(pause)
	}
}

// duplicates sends three equal requests, and one that differs in a single part.
func duplicates(c *client, req history.Request) {
	for _, req := range []history.Request{req, req, req, variant(c, req)} {
		c.fork(func(c *client) {
			time.Sleep(between(c.random, 0, 2*history.StepTime))
			c.post(req)
		})
	}
}

// retries sends an Idempotency-Key twice concurrently, and again after pauses that
// can span a fault. Sometimes a different request then reuses the Idempotency-Key.
func retries(c *client, req history.Request) {
	req.IdempotencyKey = req.Body.Text
	c.fork(func(c *client) { c.post(req) })
	c.post(req)
	for range 2 {
		time.Sleep(between(c.random, 0, history.TTL))
		c.post(req)
	}
	if c.oneIn(4) {
		c.post(variant(c, req))
	}
}

func variant(c *client, req history.Request) history.Request {
	if c.oneIn(2) {
		req.User += "-other"
	} else {
		req.Body.Text += "-other"
	}
	return req
}

// reconnects repeatedly leaves a stream after a few events, and resumes it.
// Sometimes another user then tries the first Last-Event-ID.
func reconnects(c *client, req history.Request) {
	first := c.send(history.Response{Request: req}, clientTimeout, 1+c.random.IntN(req.Body.Steps))
	if first.LastID == "" {
		return
	}
	for resp, attempts := first, 0; !resp.Succeeded() && attempts < 6; attempts++ {
		if c.oneIn(3) {
			time.Sleep(between(c.random, 0, history.TTL))
		}
		next := history.Response{Request: req, Resumed: true, Events: slices.Clone(resp.Events), LastID: resp.LastID}
		resp = c.send(next, clientTimeout, len(resp.Events)+1+c.random.IntN(8))
	}
	if c.oneIn(4) {
		req.User += "-other"
		c.send(history.Response{Request: req, Resumed: true, LastID: first.LastID}, clientTimeout, allEvents)
	}
}

// spend uses a new budget, and then exceeds it with concurrent requests. Those
// requests have different keys, so that only the budget limits them.
func spend(c *client, req history.Request) {
	req.User = req.Body.Text
	c.post(req)
	time.Sleep(between(c.random, 0, history.TTL))
	for i := range history.RunsPerBudget + 1 {
		req := req
		req.Key = fmt.Sprint(req.Key, "-", i)
		c.fork(func(c *client) { c.post(req) })
	}
}

// crowd sends more requests than the pool has slots, for three tenants. The requests have
// different keys, so that only the pool limits them.
func crowd(c *client, req history.Request) {
	for i := range history.PoolSize {
		req := req
		req.Key, req.User = fmt.Sprint(req.Body.Text, "-", i), fmt.Sprint("tenant", i%2)
		c.fork(func(c *client) { c.post(req) })
	}
	c.post(req)
}

// A load runs the workloads and records the responses.
type load struct {
	pods      []*pod
	transport *http.Transport
	cancel    context.CancelFunc
	clients   sync.WaitGroup

	mu        sync.Mutex
	responses []history.Response
}

func startLoad(pods []*pod, workloads []workload, seed uint64) *load {
	ctx, cancel := context.WithCancel(context.Background())
	l := &load{pods: pods, transport: &http.Transport{MaxIdleConnsPerHost: 64}, cancel: cancel}
	root := &client{l, rand.New(rand.NewPCG(seed, 1))}
	for _, w := range workloads {
		root.fork(func(c *client) { w.generate(ctx, c) })
	}
	return l
}

func (w workload) generate(ctx context.Context, c *client) {
	for sequence := 0; ctx.Err() == nil; sequence++ {
		req := history.Request{Route: w.route, Key: w.key, User: "ann", Body: history.Body{
			Text: fmt.Sprint(w.key, "-", sequence), Steps: 1 + c.random.IntN(w.maxSteps),
			Abort: c.oneIn(30), LateWrite: c.oneIn(10),
		}}
		c.fork(func(c *client) { w.scenario(c, req) })
		pace(between(c.random, w.interval/2, w.interval*3/2))
	}
}

// startPayments starts some checkouts, and returns when about two thirds of their steps are done.
func (l *load) startPayments(random *rand.Rand) {
	const payments, steps = 4 * podCount, 30
	root := &client{l, random}
	for range payments {
		req := newPayment(random, steps)
		root.fork(func(c *client) { checkout(c, req) })
	}
	pace(steps * history.StepTime * 2 / 3)
}

// finishPayments sends some payments, and waits for their responses. retry starts to repeat those payments.
func (l *load) finishPayments(random *rand.Rand) (retry func()) {
	const count = 8 * podCount
	root := &client{l, random}
	var payments []history.Request
	var running sync.WaitGroup
	running.Add(count)
	for range count {
		req := newPayment(random, 1)
		payments = append(payments, req)
		root.fork(func(c *client) {
			defer running.Done()
			c.send(history.Response{Request: req}, clientTimeout, allEvents)
		})
	}
	running.Wait()

	return func() {
		for _, req := range payments {
			root.fork(func(c *client) { retryUntilFinal(c, req) })
		}
	}
}

func newPayment(random *rand.Rand, steps int) history.Request {
	name := fmt.Sprint("checkout-", random.Uint64())
	return history.Request{Route: history.Replay, Key: name, User: "ann", IdempotencyKey: name, Body: history.Body{Text: name, Steps: steps}}
}

// saturate runs handlers that compute on one pod, and waits for them.
func (l *load) saturate(random *rand.Rand, pod int, ttl time.Duration) {
	var clients sync.WaitGroup
	c := &client{load: l}
	for range ttl / (100 * time.Millisecond) {
		name := fmt.Sprint("busy-", random.Uint64())
		req := history.Request{Route: history.Busy, Key: name, User: "ann", Body: history.Body{Text: name, Steps: 1}}
		clients.Go(func() {
			l.record(c.exchangeWithPod(history.Response{Request: req, Pod: pod}, ttl+clientTimeout, allEvents))
		})
	}
	clients.Wait()
}

func (l *load) record(resp history.Response) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.responses = append(l.responses, resp)
}

func (l *load) recorded() []history.Response {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.responses
}

// stop waits until the running scenarios have ended.
func (l *load) stop() {
	l.cancel()
	l.clients.Wait()
	l.transport.CloseIdleConnections()
}

func between(random *rand.Rand, low, high time.Duration) time.Duration {
	return low + time.Duration(random.Int64N(int64(high-low)))
}

// pace sleeps for d on an idle machine. It sleeps in short slices, so each
// scheduling delay adds to the time, and a busy machine gets less load.
func pace(d time.Duration) {
	const slice = 10 * time.Millisecond
	for ; d > 0; d -= slice {
		time.Sleep(min(d, slice))
	}
}
