package preset_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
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

// BenchmarkClick measures a small JSON request on memlock, so that no store hides the guard's own cost.
// Each request is a first click. DoubleClick sorts the members of an app's body, and not those of a browser's.
func BenchmarkClick(b *testing.B) {
	clients := map[string]http.Header{
		"app": {"User-Agent": {"okhttp/5.1.0"}, "Accept-Encoding": {"gzip"}, "Authorization": {"Bearer ann"}},
		"browser": {
			"User-Agent": {"Mozilla/5.0"}, "Accept": {"*/*"}, "Accept-Encoding": {"gzip, br"}, "Accept-Language": {"en"},
			"Cookie": {"session=ann"}, "Origin": {"https://bank.example"}, "Referer": {"https://bank.example/"},
			"Sec-Fetch-Dest": {"empty"}, "Sec-Fetch-Mode": {"cors"}, "Sec-Fetch-Site": {"same-origin"},
		},
	}
	plain, err := middleware.NewGuard(memlock.New(), user)
	require.NoError(b, err)

	for name, guard := range map[string]*middleware.Guard{"plain": plain, "DoubleClick": presetNamed(b, "DoubleClick", memlock.New())} {
		h := httplock.Wrap(guard)(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "receipt") }))
		clicks := 0

		for client, header := range clients {
			b.Run(name+"/"+client, func(b *testing.B) {
				r := httptest.NewRequest(http.MethodPost, "/withdrawals", nil)
				r.Header = header
				r.Header.Set("X-User", "ann")
				r.Header.Set("Content-Type", "application/json")

				b.ReportAllocs()
				for b.Loop() {
					clicks++
					body := fmt.Sprintf(`{"to":"bob","sum":%d,"currency":"EUR","note":"rent"}`, clicks)
					r.Body = io.NopCloser(strings.NewReader(body))
					r.ContentLength = int64(len(body))

					w := httptest.NewRecorder()
					h.ServeHTTP(w, r)
					if w.Code != http.StatusOK {
						b.Fatal(w.Body)
					}
				}
			})
		}
	}
}
