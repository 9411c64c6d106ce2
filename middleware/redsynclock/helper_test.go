package redsynclock_test

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/logging"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

const (
	patience = 10 * time.Second // the limit for events that must happen
	longTTL  = time.Minute      // longer than any test
	prefix   = "reqlock:mutex:"
)

func TestMain(m *testing.M) {
	logging.Disable()
	// After failed dials, go-redis sleeps for a second before it notices Close.
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("github.com/redis/go-redis/v9/internal/pool.(*ConnPool).tryDial"))
}

func ignoreEvents(context.Context, lock.Event) {}

// dial returns one client with default options for each address.
func dial(t testing.TB, addrs ...string) (clients []redis.UniversalClient) {
	for _, addr := range addrs {
		clients = append(clients, dialWith(t, &redis.Options{Addr: addr})...)
	}
	return clients
}

func dialWith(t testing.TB, o *redis.Options) []redis.UniversalClient {
	client := redis.NewClient(o)
	t.Cleanup(func() { _ = client.Close() })
	return []redis.UniversalClient{client}
}

// open returns a Locker on one client, or on a quorum of several.
func open(t testing.TB, clients []redis.UniversalClient, opts ...redsynclock.Option) (l *redsynclock.Locker) {
	t.Helper()
	opts = append([]redsynclock.Option{redsynclock.WithObserver(ignoreEvents)}, opts...)
	var err error
	if len(clients) == 1 {
		l, err = redsynclock.New(clients[0], opts...)
	} else {
		l, err = redsynclock.NewQuorum(clients, opts...)
	}
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	return l
}

// hold waits for a key and returns its lease.
func hold(t testing.TB, l lock.Locker, key string) lock.Lease {
	t.Helper()
	lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: longTTL, Wait: patience})
	require.NoError(t, err)
	return lease
}

// lockOnce acquires a key without waiting, and releases it.
func lockOnce(t testing.TB, l lock.Locker, key string) error {
	lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: longTTL})
	if err != nil {
		return err
	}
	return lease.Release(t.Context())
}

// holdAfterOutage is like hold, but retries while Redis is unavailable.
func holdAfterOutage(t *testing.T, l lock.Locker, key string) (lease lock.Lease) {
	t.Helper()
	require.Eventually(t, func() bool {
		lease, _ = l.Acquire(t.Context(), key, lock.Options{TTL: longTTL})
		return lease != nil
	}, patience, 10*time.Millisecond)
	return lease
}

// concurrently runs f n times and waits for all calls.
func concurrently(n int, f func(i int)) {
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() { f(i) })
	}
	wg.Wait()
}

// connect returns the Locker of a new process in a bubble, and the link to its servers. The Locker
// has connected and loaded its scripts.
func connect(t *testing.T, store *bubble.Store, opts ...redsynclock.Option) (*redsynclock.Locker, *bubble.Link) {
	t.Helper()
	link := store.NewLink()
	l := open(t, link.Clients(), opts...)
	require.NoError(t, lockOnce(t, l, "warm-up"))
	return l, link
}

// lockInBackground runs lockOnce, and returns when that call waits or has ended. It needs a bubble.
func lockInBackground(t *testing.T, l lock.Locker, key string) <-chan error {
	result := make(chan error, 1)
	go func() { result <- lockOnce(t, l, key) }()
	synctest.Wait()
	return result
}

// holders reports for each server whether it has the mutex of key.
func holders(store *bubble.Store, key string) (held []bool) {
	for _, srv := range store.Servers {
		held = append(held, srv.Exists(prefix+key))
	}
	return held
}
