package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	mathrand "math/rand/v2"
	"net/http"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

const minBackoff, maxBackoff = 20 * time.Millisecond, 320 * time.Millisecond

// A client sends the requests of all buyers to the pods in rotation.
type client struct {
	http              *http.Client
	pods              []string
	requests, retries atomic.Int64
}

func (c *client) buyAndPay(ctx context.Context, item int64) error {
	bought, err := c.post(ctx, fmt.Sprintf("/items/%d/buy", item), rand.Text())
	if err != nil || bought.Order == 0 {
		return err
	}
	idempotencyKey := rand.Text() // Both clicks come from the same checkout page.
	var clicks errgroup.Group
	for range 2 {
		clicks.Go(func() error {
			_, err := c.post(ctx, fmt.Sprintf("/orders/%d/pay", bought.Order), idempotencyKey)
			return err
		})
	}
	return clicks.Wait()
}

// post retries with jittered exponential backoff until the response is final. The
// receipt is empty if the item is sold out or the order is already paid.
func (c *client) post(ctx context.Context, path, idempotencyKey string) (receipt, error) {
	for backoff := minBackoff; ; backoff = min(2*backoff, maxBackoff) {
		r, retry, err := c.attempt(ctx, path, idempotencyKey)
		if !retry {
			return r, err
		}
		c.retries.Add(1)
		time.Sleep(mathrand.N(backoff))
	}
}

func (c *client) attempt(ctx context.Context, path, idempotencyKey string) (r receipt, retry bool, err error) {
	url := c.pods[int(c.requests.Add(1))%len(c.pods)] + path
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, nil)
	if err != nil {
		return r, false, err
	}
	req.Header.Set("Idempotency-Key", idempotencyKey)

	resp, err := c.http.Do(req)
	if err != nil {
		return r, false, err
	}
	defer resp.Body.Close()

	err = json.NewDecoder(resp.Body).Decode(&r)
	switch resp.StatusCode {
	case http.StatusCreated, http.StatusGone:
		return r, false, err
	case http.StatusConflict, http.StatusTooManyRequests, http.StatusServiceUnavailable:
		return r, true, nil
	}
	return r, false, fmt.Errorf("POST %s: %s", path, resp.Status)
}
