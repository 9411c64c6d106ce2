package docstest_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// This file holds the code of docs/reference/guard.md, docs/reference/interrupting.md and docs/operation/deployment.md,
// and the guard that the samples of docs/reference/routers.md use.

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

func serveUntilSignal(srv *http.Server, background *sync.WaitGroup, locks io.Closer, rdb *redis.Client) error {
	signalled, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()

	failed := make(chan error, 1)
	go func() { failed <- srv.ListenAndServe() }()
	var serveErr error
	select {
	case serveErr = <-failed: // for example, a busy port
	case <-signalled.Done():
	}
	stop() // A second signal ends the process.

	ctx, cancel := context.WithTimeout(context.Background(), 135*time.Second)
	defer cancel()
	return errors.Join(
		serveErr,
		srv.Shutdown(ctx),        // 1. Wait for running and waiting requests.
		waitFor(ctx, background), // 2. Wait for background work.
		locks.Close(),            // 3. Close the Locker.
		rdb.Close(),              // 4. Close the Redis client.
	)
}

func waitFor(ctx context.Context, background *sync.WaitGroup) error {
	done := make(chan struct{})
	go func() {
		background.Wait()
		close(done)
	}()

	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("waiting for background work: %w", ctx.Err())
	}
}

// internal/e2e/examples runs the whole shutdown.
func TestShutdownStopsWaitingAtItsTimeLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var background sync.WaitGroup
		background.Go(func() { <-t.Context().Done() })
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		start := time.Now()
		assert.ErrorIs(t, waitFor(ctx, &background), context.DeadlineExceeded)
		assert.Equal(t, time.Minute, time.Since(start))
	})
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

func TestGuardForRoutersLocksTheOrderOfThePath(t *testing.T) {
	locks := memlock.New()
	key := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Int(keyfuncs.PathValue("id")))
	guard, err := middleware.NewGuard(locks, key, middleware.WithDetach(time.Minute))
	require.NoError(t, err)

	mux := http.NewServeMux()
	mux.Handle("POST /orders/{id}", httplock.Wrap(guard)(http.HandlerFunc(writeKey)))
	assert.Equal(t, "order:42", call(mux, "POST /orders/042").Body.String())
}
