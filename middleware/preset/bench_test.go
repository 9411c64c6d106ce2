package preset_test

import (
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// BenchmarkRoundTrips sends first attempts over a slow link to Redis, and reports their time in round
// trips. The requests to DoubleClick and Chat-unkeyed have no Idempotency-Key.
func BenchmarkRoundTrips(b *testing.B) {
	type closer interface {
		lock.Locker
		Close() error
	}

	for locker, open := range map[string]func(*redis.Client) (closer, error){
		"redislock":   func(c *redis.Client) (closer, error) { return redislock.New(c) },
		"redsynclock": func(c *redis.Client) (closer, error) { return redsynclock.New(c) },
	} {
		for _, name := range []string{"Chat", "Chat-unkeyed", "Chat+quota", "Payments", "DoubleClick"} {
			b.Run(locker+"/"+name, func(b *testing.B) {
				proxy := redistest.NewProxy(b, redistest.Start(b).Addr())
				proxy.Delay(20 * time.Millisecond)
				client := redis.NewClient(&redis.Options{Addr: proxy.Addr()})
				defer client.Close()
				locks, err := open(client)
				require.NoError(b, err)
				defer locks.Close()

				var entered time.Time
				h := httplock.Wrap(presetNamed(b, name, locks))(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
					entered = time.Now()
					writeWord(w, "hello")
					writeDone(w)
				}))

				var before, total, ping time.Duration
				for i := range 5 + b.N {
					if i == 5 { // All connections are open.
						before, total, ping = 0, 0, 0
					}
					caller, idempotencyKey := "ann", strconv.Itoa(i)
					if name == "DoubleClick" || name == "Chat-unkeyed" {
						caller, idempotencyKey = strconv.Itoa(i), ""
					}

					start := time.Now()
					require.Equal(b, http.StatusOK, post(h, caller, idempotencyKey).Code)
					served := time.Now()
					require.NoError(b, client.Ping(b.Context()).Err())
					before, total, ping = before+entered.Sub(start), total+served.Sub(start), ping+time.Since(served)
				}

				b.ReportMetric(float64(before)/float64(ping), "before-handler")
				b.ReportMetric(float64(total)/float64(ping), "round-trips/op")
			})
		}
	}
}

func presetNamed(b *testing.B, name string, locks lock.Locker) *middleware.Guard {
	var opts []middleware.Option
	if name == "Chat+quota" {
		limits := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Tokens(1e9, time.Hour)} }
		budget, err := quota.For(locks, []quota.Scope{{Subject: user, Limits: limits}})
		require.NoError(b, err)
		opts = append(opts, middleware.WithQuota(budget))
	}

	var g *middleware.Guard
	var err error
	switch name {
	case "Payments":
		g, err = preset.Payments(locks, payments)
	case "DoubleClick":
		g, err = preset.DoubleClick(locks, withdrawals)
	default:
		g, err = preset.Chat(locks, preset.ChatConfig{User: user, Session: keyfuncs.Path}, opts...)
	}
	require.NoError(b, err)
	return g
}
