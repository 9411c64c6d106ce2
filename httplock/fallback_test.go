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
	s := serve(t, newClient(t, proxy.Addr()), middleware.WithFallback(memlock.New()), middleware.WithWait(10*time.Second), middleware.WithTTL(10*time.Second))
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

	post()
	<-started
	wait := lock.Options{TTL: 10 * time.Second, Wait: 10 * time.Second}
	_, err := s.locks.Acquire(t.Context(), "line", wait)
	require.NoError(t, err)

	proxy.Refuse(true)
	proxy.CutAll()
	require.Equal(t, http.StatusOK, s.post(http.DefaultClient, "another").status) // detects the outage

	// Wait until the outage also fails waiting requests. After that, the first request's lease is
	// not handed off.
	_, err = s.locks.Acquire(t.Context(), "line", wait)
	require.ErrorIs(t, err, lock.ErrUnavailable)

	post()
	for range 3 {
		require.Equal(t, http.StatusOK, s.post(http.DefaultClient, "another").status)
	}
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
	require.Eventually(t, func() bool { return len(server.Keys("reqlock:{/key}:lock")) == 1 }, 10*time.Second, time.Millisecond, "third")
	for range 3 {
		require.Equal(t, http.StatusOK, s.post(http.DefaultClient, "another").status)
	}
	require.Empty(t, started, "the third handler started while the second was running")

	for range 2 {
		finish <- struct{}{}
		require.Equal(t, http.StatusOK, <-done)
	}
	require.Zero(t, s.overlaps)
	require.Zero(t, s.staleFences)
	http.DefaultClient.CloseIdleConnections()
}
