package httplock_test

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// A new request waits for a running handler, both when the outage begins and when it ends.
func TestFallbackSwitchWaitsForTheRunningHandler(t *testing.T) {
	server := redistest.Start(t)
	proxy := redistest.NewProxy(t, server.Addr())
	fallback := memlock.New()
	s := serve(t, newClient(t, proxy.Addr()), middleware.WithFallback(fallback), middleware.WithWait(10*time.Second), middleware.WithTTL(10*time.Second))
	started, finish := make(chan struct{}, 3), make(chan struct{})
	t.Cleanup(func() { close(finish) })
	s.work = func(key string) {
		if key == "/key" {
			started <- struct{}{}
			<-finish
		}
	}
	done := make(chan int, 3)
	post := func() { go func() { done <- s.post(http.DefaultClient, "key").status }() }
	waitsInFallback := func() bool {
		page, err := fallback.Inspect(t.Context(), lock.Query{Prefix: "/key"})
		return err == nil && len(page.Keys) == 1 && page.Keys[0].Waiters == 1
	}

	post()
	<-started

	proxy.Refuse(true)
	proxy.CutAll()
	require.Equal(t, http.StatusOK, s.post(http.DefaultClient, "another").status) // detects the outage

	// Until the second request has left redislock's queue, it can inherit the first request's lease
	// by a hand-off. Its handler would then not run on the fallback.
	post()
	require.Eventually(t, waitsInFallback, 10*time.Second, time.Millisecond, "second")
	require.Empty(t, started, "the second handler started while the first was running")

	finish <- struct{}{}
	require.Equal(t, http.StatusOK, <-done)
	<-started

	proxy.Refuse(false)
	require.Eventually(t, func() bool { return len(server.Keys("reqlock:{/key}:lock")) == 0 }, 10*time.Second, time.Millisecond)
	require.Eventually(t, func() bool { // until the guard uses Redis again
		s.post(http.DefaultClient, "another")
		return len(server.Keys("reqlock:{/another}:fence")) == 1
	}, 10*time.Second, time.Millisecond)

	post()
	require.Eventually(t, waitsInFallback, 10*time.Second, time.Millisecond, "third")
	require.Len(t, server.Keys("reqlock:{/key}:lock"), 1)
	require.Empty(t, started, "the third handler started while the second was running")

	for range 2 {
		finish <- struct{}{}
		require.Equal(t, http.StatusOK, <-done)
	}
	require.Zero(t, s.overlaps)
	require.Zero(t, s.staleFences)
	http.DefaultClient.CloseIdleConnections()
}
