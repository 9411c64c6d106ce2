package peers_test

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/go-redis/redis_rate/v10"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// BenchmarkRates measures one request of a user whose limit per minute is never reached.
// redis_rate counts the request with one command. quota reserves with one command, and then
// settles, which frees the part that the request held only while it ran.
func BenchmarkRates(b *testing.B) {
	const most = 1 << 30
	server := redistest.Start(b)
	client := redis.NewClient(&redis.Options{Addr: server.Addr()})
	defer client.Close()
	limiter := redis_rate.NewLimiter(client)

	locks, err := redislock.New(server.Client(), redislock.WithObserver(func(context.Context, lock.Event) {}))
	require.NoError(b, err)
	defer func() { require.NoError(b, locks.Close()) }()
	limits := []quota.Limit{quota.Requests(most, time.Minute)}
	budget := quota.New(locks, func(*http.Request) (string, error) { return "user", nil }, func(*http.Request) []quota.Limit { return limits })

	allow := func(ctx context.Context, _ *[]*quota.Reservation) error {
		r, err := limiter.Allow(ctx, "user", redis_rate.PerMinute(most))
		if err == nil && r.Allowed != 1 {
			err = quota.ErrExceeded
		}
		return err
	}
	reserve := func(ctx context.Context, made *[]*quota.Reservation) error {
		r, err := budget.Reserve(ctx, "user", limits, 0)
		*made = append(*made, r)
		return err
	}
	both := func(ctx context.Context, _ *[]*quota.Reservation) error {
		r, err := budget.Reserve(ctx, "user", limits, 0)
		if err != nil {
			return err
		}
		return r.Settle(ctx, 0)
	}

	for _, n := range []int{1, 64} {
		b.Run(fmt.Sprintf("%d/redis_rate", n), func(b *testing.B) { letThrough(b, n, allow) })
		b.Run(fmt.Sprintf("%d/quota reserve", n), func(b *testing.B) { letThrough(b, n, reserve) })
		b.Run(fmt.Sprintf("%d/quota reserve and settle", n), func(b *testing.B) { letThrough(b, n, both) })
	}
}

// letThrough runs b.N requests on n goroutines. It settles the open reservations after it has
// stopped the timer.
func letThrough(b *testing.B, n int, one func(context.Context, *[]*quota.Reservation) error) {
	b.ReportAllocs()
	made := make([][]*quota.Reservation, n)
	var all sync.WaitGroup
	for i := range n {
		all.Go(func() {
			for range (b.N + i) / n {
				if err := one(b.Context(), &made[i]); err != nil {
					b.Error(err)
					return
				}
			}
		})
	}
	all.Wait()

	b.StopTimer()
	for _, reservations := range made {
		for _, r := range reservations {
			if err := r.Settle(b.Context(), 0); err != nil {
				b.Error(err)
			}
		}
	}
}
