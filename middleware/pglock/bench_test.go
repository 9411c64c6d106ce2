package pglock_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/lock"
)

// An acquireFunc waits for a key, and returns the function that releases it.
type acquireFunc func(ctx context.Context, key string) (release func() error, err error)

func withLocker(b *testing.B, pool *pgxpool.Pool) acquireFunc {
	l := open(b, pool)
	return func(ctx context.Context, key string) (func() error, error) {
		lease, err := l.Acquire(ctx, key, lock.Options{Wait: patience})
		return func() error { return lease.Release(ctx) }, err
	}
}

// withPlainRow is the cheapest durable lock. It has no expiry or fence, and polls every 10 ms.
func withPlainRow(b *testing.B, pool *pgxpool.Pool) acquireFunc {
	execSQL(b, pool, "CREATE TABLE IF NOT EXISTS plain (key text PRIMARY KEY)")
	return func(ctx context.Context, key string) (func() error, error) {
		release := func() error {
			_, err := pool.Exec(ctx, "DELETE FROM plain WHERE key = $1", key)
			return err
		}

		for ; ; time.Sleep(10 * time.Millisecond) {
			inserted, err := pool.Exec(ctx, "INSERT INTO plain VALUES ($1) ON CONFLICT DO NOTHING", key)
			if err != nil || inserted.RowsAffected() == 1 {
				return release, err
			}
		}
	}
}

// withAdvisoryLock writes nothing, but needs a connection for each holder and waiter.
func withAdvisoryLock(_ *testing.B, pool *pgxpool.Pool) acquireFunc {
	return func(ctx context.Context, key string) (func() error, error) {
		conn, err := pool.Acquire(ctx)
		if err != nil {
			return nil, err
		}

		release := func() error {
			defer conn.Release()
			_, err := conn.Exec(ctx, "SELECT pg_advisory_unlock_all()")
			return err
		}

		if _, err := conn.Exec(ctx, "SELECT pg_advisory_lock(hashtextextended($1, 0))", key); err != nil {
			return nil, errors.Join(err, release())
		}
		return release, nil
	}
}

// BenchmarkLocks compares pglock with two locks in plain SQL, on four connections each.
func BenchmarkLocks(b *testing.B) {
	url := pgtest.Start(b, "fsync=on").URL("postgres")
	for _, kind := range []struct {
		name, url string
		open      func(*testing.B, *pgxpool.Pool) acquireFunc
	}{
		{"pglock", url, withLocker},
		{"pgbouncer", pgtest.Bouncer(b, url), withLocker},
		{"row", url, withPlainRow},
		{"advisory", url, withAdvisoryLock},
	} {
		b.Run(kind.name, func(b *testing.B) {
			pool := migrated(b, kind.url+"&pool_max_conns=4")
			pod, peer := kind.open(b, pool), kind.open(b, pool)
			for _, callers := range []int{1, 64} {
				b.Run(fmt.Sprint("callers=", callers), func(b *testing.B) { benchmarkUncontended(b, pod, callers) })
			}
			b.Run("handoff", func(b *testing.B) { benchmarkHandoff(b, pod, peer) })
		})
	}
}

func benchmarkUncontended(b *testing.B, acquire acquireFunc, callers int) {
	var wg sync.WaitGroup
	for i := range callers {
		wg.Go(func() {
			for range (b.N + i) / callers {
				release, err := acquire(b.Context(), strconv.Itoa(i))
				if !assert.NoError(b, err) || !assert.NoError(b, release()) {
					return
				}
			}
		})
	}
	wg.Wait()
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "locks/s")
}

// benchmarkHandoff reports the median time from the start of a release until a waiter
// holds the key. The waiter has waited for 20 to 40 ms by then.
func benchmarkHandoff(b *testing.B, holder, waiter acquireFunc) {
	var times []time.Duration
	for b.Loop() {
		releaseHolder, err := holder(b.Context(), "key")
		require.NoError(b, err)

		released := make(chan time.Time, 1)
		time.AfterFunc(20*time.Millisecond+rand.N(20*time.Millisecond), func() {
			start := time.Now()
			assert.NoError(b, releaseHolder())
			released <- start
		})

		releaseWaiter, err := waiter(b.Context(), "key")
		acquired := time.Now()
		times = append(times, acquired.Sub(<-released))
		require.NoError(b, err)
		require.NoError(b, releaseWaiter())
	}

	slices.Sort(times)
	b.ReportMetric(float64(times[len(times)/2]), "ns/op")
}
