package expiry_test

import (
	"context"
	"io"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

const (
	notifications = "notify-keyspace-events Ex"
	channel       = "__keyevent@0__:expired"
	timeout, tick = 30 * time.Second, 10 * time.Millisecond
)

func TestMain(m *testing.M) {
	// After failed dials, go-redis sleeps for a second before it notices Close.
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("github.com/redis/go-redis/v9/internal/pool.(*ConnPool).tryDial"))
}

type locker interface {
	lock.Locker
	io.Closer
}

// A fleet is a group of Lockers of one kind that report to one observer.
type fleet struct {
	t      *testing.T
	kind   string
	events guardtest.Events
}

func forEachLocker(t *testing.T, test func(*testing.T, *fleet)) {
	t.Parallel()
	for _, kind := range []string{"redislock", "redsynclock"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			test(t, &fleet{t: t, kind: kind})
		})
	}
}

func (f *fleet) start(client redis.UniversalClient) (l locker) {
	var err error
	if f.kind == "redislock" {
		l, err = redislock.New(client, redislock.WithExpiryEvents(), redislock.WithObserver(f.events.Observe))
	} else {
		l, err = redsynclock.New(client, redsynclock.WithExpiryEvents(), redsynclock.WithObserver(f.events.Observe))
	}
	require.NoError(f.t, err)
	f.t.Cleanup(func() { assert.NoError(f.t, l.Close()) })
	return l
}

// abandon acquires key and closes the Locker without a release, as a killed process would.
func (f *fleet) abandon(client redis.UniversalClient, key string) {
	l := f.start(client)
	_, err := l.Acquire(f.t.Context(), key, lock.Options{TTL: time.Second, Wait: timeout})
	require.NoError(f.t, err)
	require.NoError(f.t, l.Close())
}

func (f *fleet) expired() []lock.Expired { return guardtest.Of[lock.Expired](&f.events) }

func (f *fleet) awaitExpired(n int) {
	f.t.Helper()
	require.Eventually(f.t, func() bool { return len(f.expired()) >= n }, timeout, tick)
	require.Len(f.t, f.expired(), n)
}

func awaitSubscribers(t *testing.T, srv *redistest.Server, channel string, n int64) {
	t.Helper()
	require.Eventually(t, func() bool { return srv.Client().PubSubNumSub(context.Background(), channel).Val()[channel] == n }, timeout, tick)
}

func TestEachExpiryIsReportedOnce(t *testing.T) {
	forEachLocker(t, func(t *testing.T, f *fleet) {
		srv := redistest.Start(t, notifications)
		pods := []locker{f.start(srv.Client()), f.start(srv.Client()), f.start(srv.Client())}
		awaitSubscribers(t, srv, channel, 3)
		for n := 1; n <= 2; n++ {
			f.abandon(srv.Client(), "order")
			f.awaitExpired(n)
		}

		// A new Locker has not received the earlier expiries of the key.
		for _, pod := range pods {
			require.NoError(t, pod.Close())
		}
		awaitSubscribers(t, srv, channel, 0)
		time.Sleep(100 * time.Millisecond) // ages are compared with the precision of a round trip
		f.start(srv.Client())
		awaitSubscribers(t, srv, channel, 1)
		f.abandon(srv.Client(), "order")
		f.awaitExpired(3)
	})
}

func TestOnlyLocksAreReported(t *testing.T) {
	forEachLocker(t, func(t *testing.T, f *fleet) {
		srv, ctx := redistest.Start(t, notifications), t.Context()
		client := redis.NewClient(&redis.Options{Addr: srv.Addr(), DB: 3})
		t.Cleanup(func() { _ = client.Close() })
		f.start(client)
		awaitSubscribers(t, srv, "__keyevent@3__:expired", 1)
		f.abandon(client, "first")
		f.awaitExpired(1)

		require.NoError(t, client.Set(ctx, "app:{cart}:lock", "", 0).Err())
		for _, name := range client.Keys(ctx, "*").Val() { // also the fence and the tally
			require.NoError(t, client.PExpire(ctx, name, tick).Err())
		}
		f.abandon(client, "second")
		f.awaitExpired(2)
		assert.Contains(t, f.expired()[1].Name, "second")
	})
}

func TestSubscriptionIsRestoredAfterADisconnect(t *testing.T) {
	t.Parallel()
	srv, f := redistest.Start(t, notifications), &fleet{t: t, kind: "redsynclock"}
	f.start(srv.Client())
	awaitSubscribers(t, srv, channel, 1)
	require.NoError(t, srv.Client().ClientKillByFilter(t.Context(), "TYPE", "pubsub").Err())
	require.Eventually(t, func() bool {
		srv.Client().SetNX(t.Context(), "reqlock:mutex:order", "holder", tick)
		return len(f.expired()) > 0
	}, timeout, tick)
}

func TestForbiddenChannelIsReported(t *testing.T) {
	forEachLocker(t, func(t *testing.T, f *fleet) {
		srv := redistest.Start(t, "user default on nopass ~* resetchannels &reqlock:* +@all")
		f.start(srv.Client())
		assert.ErrorContains(t, guardtest.Await[lock.Degraded](t, &f.events).Err, "expired leases are not reported: NOPERM")
	})
}

func TestDisabledNotificationsAreReportedOnce(t *testing.T) {
	forEachLocker(t, func(t *testing.T, f *fleet) {
		srv := redistest.Start(t)
		l := f.start(srv.Client())
		assert.ErrorContains(t, guardtest.Await[lock.Degraded](t, &f.events).Err, "notify-keyspace-events Ex")

		require.NoError(t, srv.Client().ClientKillByFilter(t.Context(), "TYPE", "pubsub").Err())
		awaitChecks(t, srv, 2)
		require.NoError(t, l.Close())
		assert.Len(t, guardtest.Of[lock.Degraded](&f.events), 1)
	})
}

func TestOnlyInsufficientFlagsAreReported(t *testing.T) {
	t.Parallel()
	for flags, warnings := range map[string]int{"Ex": 0, "EA": 0, "KEgx": 0, "KA": 1, "Eg": 1} {
		t.Run(flags, func(t *testing.T) {
			srv := redistest.Start(t, "notify-keyspace-events "+flags)
			f := &fleet{t: t, kind: "redsynclock"}
			l := f.start(srv.Client())

			awaitChecks(t, srv, 1)
			require.NoError(t, l.Close()) // waits for the result of the check
			assert.Len(t, guardtest.Of[lock.Degraded](&f.events), warnings)
		})
	}
}

// awaitChecks waits until srv has run CONFIG GET n times. Redis 6 does not count subcommands separately.
func awaitChecks(t *testing.T, srv *redistest.Server, n int64) {
	t.Helper()
	require.Eventually(t, func() bool {
		calls := srv.Commands()
		return calls["config|get"]+calls["config"] >= n
	}, timeout, tick)
}

func TestExpiriesAreReportedIfConfigIsRefused(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t, notifications, "user default on nopass ~* &* +@all -config")
	f := &fleet{t: t, kind: "redsynclock"}
	f.start(srv.Client())
	awaitSubscribers(t, srv, channel, 1)

	f.abandon(srv.Client(), "order")
	f.awaitExpired(1)
	assert.Empty(t, guardtest.Of[lock.Degraded](&f.events))
}

func TestRedsyncExpiryEventsNeedAPrefix(t *testing.T) {
	_, err := redsynclock.New(nil, redsynclock.WithExpiryEvents(), redsynclock.WithPrefix(""))
	assert.ErrorContains(t, err, "WithExpiryEvents needs a prefix")
}
