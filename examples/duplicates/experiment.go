package main

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/alicebob/miniredis/v2"
)

const (
	podCount        = 3
	concurrentUsers = 16 // The embedded Redis runs scripts much more slowly than a real one.
	userTimeout     = 30 * time.Second
)

// A result is the measurement of one set-up.
type result struct {
	setup    string
	calls    int64   // requests that reached the model
	billed   int64   // tokens that the model counted
	needed   int64   // tokens of one complete call for each user
	failures []error // one for each user without a complete answer
}

func (r result) ratio() float64 { return float64(r.billed) / float64(r.needed) }

// measure runs the users against a new model, Redis and pods.
func measure(ctx context.Context, s setup, users int) (result, error) {
	var m model
	provider := httptest.NewServer(&m)
	defer provider.Close()

	store := miniredis.NewMiniRedis()
	store.ClockTTL(true) // By default miniredis never expires keys.
	if err := store.Start(); err != nil {
		return result{}, fmt.Errorf("cannot start the embedded Redis: %w", err)
	}
	defer store.Close()

	var pods []string
	for range podCount {
		url, stop, err := startPod(s, store.Addr(), provider.URL)
		if err != nil {
			return result{}, err
		}
		defer stop()
		pods = append(pods, url)
	}

	failures := runUsers(ctx, users, pods)
	provider.Close() // Close waits for running calls, which are billed too.
	return result{
		setup: s.name, failures: failures,
		calls: m.calls.Load(), billed: m.billed.Load(), needed: int64(users) * (promptTokens + answerTokens),
	}, nil
}

func runUsers(ctx context.Context, users int, pods []string) (failures []error) {
	// On a reused connection, net/http would add its own retries.
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	done := make(chan error, users)
	active := make(chan struct{}, concurrentUsers)
	for n := range users {
		active <- struct{}{}
		go func() {
			defer func() { <-active }()
			ctx, cancel := context.WithTimeout(ctx, userTimeout)
			defer cancel()
			done <- newUser(n, client, pods).run(ctx)
		}()
	}
	for range users {
		if err := <-done; err != nil {
			failures = append(failures, err)
		}
	}
	return failures
}
