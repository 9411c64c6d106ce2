package docstest_test

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// This file holds the shutdown from the comment of package reqlock. It also runs that of docs/operation/deployment.md.

func serveWithJobs(srv *http.Server, runJobs func(context.Context), limit time.Duration, locks io.Closer, rdb *redis.Client) (err error) {
	signalled, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()

	jobsDone := make(chan struct{})
	go func() {
		defer close(jobsDone)
		runJobs(signalled) // When signalled ends, it finishes the current job and returns.
	}()

	failed := make(chan error, 1)
	go func() { failed <- srv.ListenAndServe() }()
	var serveErr error
	select {
	case serveErr = <-failed: // for example, a busy port
	case <-signalled.Done():
	}
	stop() // This cancels signalled. A second signal ends the process.

	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	err = srv.Shutdown(ctx) // waits for running and waiting requests
	select {
	case <-jobsDone:
	case <-ctx.Done():
		err = ctx.Err() // A request or a job is still running.
	}
	return errors.Join(serveErr, err, locks.Close(), rdb.Close())
}

func TestJobFinishesIfThePortIsBusy(t *testing.T) {
	samples := map[string]func(*http.Server, func(context.Context), io.Closer, *redis.Client) error{
		"package comment": func(srv *http.Server, job func(context.Context), locks io.Closer, rdb *redis.Client) error {
			return serveWithJobs(srv, job, testkit.LongTimeout, locks, rdb)
		},
		"manual": func(srv *http.Server, job func(context.Context), locks io.Closer, rdb *redis.Client) error {
			ctx, cancel := context.WithCancel(t.Context())
			srv.RegisterOnShutdown(cancel)
			var background sync.WaitGroup
			background.Go(func() { job(ctx) })
			return serveUntilSignal(srv, &background, locks, rdb)
		},
	}
	server := redistest.Start(t)
	busy, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer busy.Close()

	for name, serve := range samples {
		t.Run(name, func(t *testing.T) {
			rdb := redis.NewClient(&redis.Options{Addr: server.Addr()})
			locks, err := redsynclock.New(rdb)
			require.NoError(t, err)
			finished := make(chan error, 1)
			job := func(stopping context.Context) {
				finished <- lock.Do(t.Context(), locks, name, lock.Options{}, func(ctx context.Context) error {
					<-stopping.Done()
					return rdb.Incr(ctx, "reports").Err()
				})
			}

			err = serve(&http.Server{Addr: busy.Addr().String()}, job, locks, rdb)
			assert.ErrorIs(t, err, syscall.EADDRINUSE)
			require.Len(t, finished, 1)
			assert.NoError(t, <-finished)
		})
	}
}
