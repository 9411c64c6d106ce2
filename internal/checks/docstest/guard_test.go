package docstest_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// This file holds the code of docs/reference/guard.md, docs/reference/interrupting.md and docs/operation/deployment.md.

var _ = []any{interruptOlder, interruptLastEvent}

func interruptOlder(locks lock.Locker, key keyfuncs.Func) func(http.Handler) http.Handler {
	guarded := httplock.New(locks, key, middleware.WithInterrupt(5*time.Second))
	return guarded
}

func interruptLastEvent(w http.ResponseWriter, r *http.Request) {
	if errors.Is(context.Cause(r.Context()), lock.ErrInterrupted) {
		_, _ = io.WriteString(w, "event: stopped\ndata: {}\n\n")
		_ = http.NewResponseController(w).Flush()
	}
}

func serveUntilSignal(srv *http.Server, locks io.Closer, rdb *redis.Client) error {
	signalled, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()

	failed := make(chan error, 1)
	go func() { failed <- srv.ListenAndServe() }()
	select {
	case err := <-failed:
		return err
	case <-signalled.Done():
		stop() // A second signal ends the process.
	}

	ctx, cancel := context.WithTimeout(context.Background(), 135*time.Second)
	defer cancel()
	return errors.Join(
		srv.Shutdown(ctx), // 1. Wait for running and waiting requests.
		locks.Close(),     // 2. Close the Locker.
		rdb.Close(),       // 3. Close the Redis client.
	)
}

func TestDocumentedShutdownFinishesRequests(t *testing.T) {
	rdb := redis.NewClient(&redis.Options{Addr: redistest.Start(t).Addr()})
	locks, err := redislock.New(rdb)
	require.NoError(t, err)
	draining := make(chan struct{})
	slowHandler := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.(http.Flusher).Flush()
		<-draining
		fmt.Fprint(w, "finished")
	})
	listening := make(chan struct{})
	srv := &http.Server{Addr: redistest.FreeAddr(t), Handler: httplock.New(locks, keyfuncs.Const("k"))(slowHandler)}
	srv.BaseContext = func(net.Listener) context.Context {
		close(listening)
		return context.Background()
	}
	srv.RegisterOnShutdown(func() { close(draining) })

	served := make(chan error, 1)
	go func() { served <- serveUntilSignal(srv, locks, rdb) }()
	select {
	case <-listening:
	case err := <-served:
		t.Fatal(err)
	}
	resp, err := http.Get("http://" + srv.Addr)
	require.NoError(t, err)
	defer resp.Body.Close()

	self, err := os.FindProcess(os.Getpid())
	require.NoError(t, err)
	require.NoError(t, self.Signal(syscall.SIGTERM))
	require.NoError(t, <-served)
	body, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	assert.Equal(t, "finished", string(body))
}

func observeDenials(locks lock.Locker, key keyfuncs.Func, countDenial func(reason string)) func(http.Handler) http.Handler {
	logEvent := lock.LogTo(nil) // or your own *slog.Logger
	observe := func(ctx context.Context, e lock.Event) {
		if denied, ok := e.(lock.Denied); ok {
			countDenial(denied.Reason) // your function, which must not block
		}
		logEvent(ctx, e)
	}
	guarded := httplock.New(locks, key, middleware.WithObserver(observe))
	return guarded
}

func TestObserverCountsDenials(t *testing.T) {
	var reasons []string
	guarded := observeDenials(memlock.New(), sessionKey(), func(reason string) { reasons = append(reasons, reason) })
	call(guarded(respondWith(http.StatusOK)), "POST /")
	assert.Equal(t, []string{"no_key"}, reasons)
}
