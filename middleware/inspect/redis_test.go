package inspect_test

import (
	"context"
	"log/slog"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/inspecttest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/inspect"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// commandTimeout is shorter than testkit.LongTimeout, because TestSilentRedisGives503 waits for it.
const commandTimeout = 2 * time.Second

// An opener returns a Locker on one client, or on a quorum of several.
type opener func(testing.TB, lock.Observer, ...redis.UniversalClient) inspecttest.Locker

var redisLockers = map[string]opener{"redislock": openRedislock, "redsynclock": openRedsynclock}

func ignoreEvents(context.Context, lock.Event) {}

func openRedislock(t testing.TB, observe lock.Observer, clients ...redis.UniversalClient) inspecttest.Locker {
	var l *redislock.Locker
	var err error
	if len(clients) == 1 {
		l, err = redislock.New(clients[0], redislock.WithObserver(observe), redislock.WithTimeout(commandTimeout))
	} else {
		l, err = redislock.NewQuorum(clients, redislock.WithObserver(observe), redislock.WithTimeout(commandTimeout))
	}
	require.NoError(t, err)
	t.Cleanup(func() { _ = l.Close() })
	return l
}

func openRedsynclock(t testing.TB, observe lock.Observer, clients ...redis.UniversalClient) inspecttest.Locker {
	var l *redsynclock.Locker
	var err error
	if len(clients) == 1 {
		l, err = redsynclock.New(clients[0], redsynclock.WithObserver(observe), redsynclock.WithTimeout(commandTimeout))
	} else {
		l, err = redsynclock.NewQuorum(clients, redsynclock.WithObserver(observe), redsynclock.WithTimeout(commandTimeout))
	}
	require.NoError(t, err)
	t.Cleanup(func() { _ = l.Close() })
	return l
}

func TestForbiddenScanIsLoggedButIsNoOutage(t *testing.T) {
	for name, open := range redisLockers {
		t.Run(name, func(t *testing.T) {
			client := redistest.Start(t, "user default on nopass ~* &* +@all -scan").Client()
			locks := open(t, func(_ context.Context, e lock.Event) { t.Errorf("unexpected event %T%v", e, e) }, client)
			var log strings.Builder
			w := get(newHandler(t, locks, inspect.WithLogger(slog.New(slog.NewTextHandler(&log, nil)))), "")
			require.Equal(t, http.StatusServiceUnavailable, w.Code)
			require.NotContains(t, w.Body.String(), "NOPERM")
			require.Contains(t, log.String(), "SCAN: NOPERM")
			inspecttest.Hold(t, locks, "key")
		})
	}
}

func TestSilentRedisGives503(t *testing.T) {
	for name, open := range redisLockers {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			srv := redistest.Start(t)
			locks := open(t, ignoreEvents, srv.Client())
			inspecttest.Hold(t, locks, "key")
			h := newHandler(t, locks, inspect.WithActions())
			id := list(t, h, "").Keys[0].ID
			srv.Pause()
			defer srv.Resume()
			require.Equal(t, http.StatusServiceUnavailable, get(h, "").Code)
			require.Equal(t, http.StatusServiceUnavailable, post(h, "", "action=release&id="+id).Code)
		})
	}
}

// BenchmarkPage renders the first page while 5,000 keys are held.
func BenchmarkPage(b *testing.B) {
	b.Run("memlock", func(b *testing.B) { benchmarkPage(b, memlock.New()) })
	for name, open := range redisLockers {
		b.Run(name, func(b *testing.B) { benchmarkPage(b, open(b, ignoreEvents, redistest.Start(b).Client())) })
	}
}

func benchmarkPage(b *testing.B, locks lock.Locker) {
	for i := range 5000 {
		_, err := locks.Acquire(b.Context(), "user:"+strconv.Itoa(i), lock.Options{TTL: time.Hour})
		require.NoError(b, err)
	}
	h := newHandler(b, locks, inspect.WithActions())
	b.ReportAllocs()
	for b.Loop() {
		require.Equal(b, lock.DefaultQueryLimit, strings.Count(get(h, "").Body.String(), ">user:"))
	}
}
