package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net/http"
	"strings"
	"time"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
	"github.com/reqlock/reqlock/middleware"
)

const (
	clientTimeout = 15 * time.Second
	allEvents     = math.MaxInt
)

// A client sends the requests of one scenario, one after another.
type client struct {
	load   *load
	random *rand.Rand
}

func (c *client) oneIn(n int) bool { return c.random.IntN(n) == 0 }

// fork runs f concurrently, with a client of its own.
func (c *client) fork(f func(*client)) {
	child := &client{c.load, rand.New(rand.NewPCG(c.random.Uint64(), 0))}
	c.load.clients.Go(func() { f(child) })
}

// post sends req to a random pod. One client in ten disconnects early.
func (c *client) post(req history.Request) history.Response {
	timeout := clientTimeout
	if c.oneIn(10) {
		timeout = between(c.random, 0, time.Duration(req.Body.Steps)*history.StepTime)
	}
	return c.send(history.Response{Request: req}, timeout, allEvents)
}

// send calls exchange and records the response.
func (c *client) send(resp history.Response, timeout time.Duration, maxEvents int) history.Response {
	resp = c.exchange(resp, timeout, maxEvents)
	c.load.record(resp)
	return resp
}

// exchange sends resp.Request to a random pod and completes resp. The client disconnects
// after the timeout, or when resp has maxEvents events.
func (c *client) exchange(resp history.Response, timeout time.Duration, maxEvents int) history.Response {
	resp.Pod = c.random.IntN(len(c.load.pods))
	return c.exchangeWithPod(resp, timeout, maxEvents)
}

// exchangeWithPod is like exchange, but uses resp.Pod.
func (c *client) exchangeWithPod(resp history.Response, timeout time.Duration, maxEvents int) history.Response {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	resp.From = history.Now()
	resp.CleanEnd = c.roundTrip(ctx, &resp, maxEvents) == nil
	resp.To = history.Now()
	return resp
}

func (c *client) roundTrip(ctx context.Context, resp *history.Response, maxEvents int) error {
	req := resp.Request
	body, err := json.Marshal(req.Body)
	if err != nil {
		return err
	}
	url := fmt.Sprintf("http://%s/%s/%s", c.load.pods[resp.Pod].addr, req.Route, req.Key)
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return err
	}
	if resp.Resumed {
		r.Method, r.Body, r.GetBody, r.ContentLength = http.MethodGet, nil, nil, 0
		r.Header.Set("Last-Event-ID", resp.LastID)
	}
	r.Header.Set("User", req.User)
	if req.IdempotencyKey != "" {
		r.Header.Set("Idempotency-Key", req.IdempotencyKey)
	}
	reply, err := c.load.transport.RoundTrip(r)
	if err != nil {
		return err
	}
	defer reply.Body.Close()
	resp.Status = reply.StatusCode
	resp.Joined = reply.Header.Get(middleware.RoleHeader) == "joined"
	resp.Replayed = reply.Header.Get("Idempotency-Replayed") == "true"
	if resp.Status/100 == 2 {
		return readEvents(reply.Body, resp, maxEvents)
	}
	text, err := io.ReadAll(reply.Body)
	var denial struct{ Reason string }
	_ = json.Unmarshal(text, &denial) // the checks report a missing reason
	resp.Reason = denial.Reason
	return err
}

// readEvents adds the complete events of a stream to resp. It does not use the
// product's parser, so that a defect there cannot hide itself.
func readEvents(body io.Reader, resp *history.Response, maxEvents int) error {
	fields := make(map[string]string)
	for lines := bufio.NewReader(body); len(resp.Events) < maxEvents; {
		line, err := lines.ReadString('\n')
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		if name, value, ok := strings.Cut(line, ":"); ok {
			fields[name] = strings.TrimSpace(value)
			continue
		}
		if fields["event"] == "error" {
			return errors.New(fields["data"])
		}
		if data, ok := fields["data"]; ok {
			resp.Events, resp.LastID = append(resp.Events, data), fields["id"]
		}
		clear(fields)
	}
	return context.Canceled
}
