package redsynclock_test

import (
	"context"
	"errors"
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// The test measures time, so it does not run in parallel with other tests.
func TestOutageIs503WithinASecond(t *testing.T) {
	maxMemory := func(bytes string) func(*redistest.Server) {
		return func(srv *redistest.Server) { srv.Client().ConfigSet(t.Context(), "maxmemory", bytes) }
	}
	for name, outage := range map[string]struct{ begin, end func(*redistest.Server) }{
		"killed":        {(*redistest.Server).Kill, (*redistest.Server).Restart},
		"paused":        {(*redistest.Server).Pause, (*redistest.Server).Resume},
		"out of memory": {maxMemory("1"), maxMemory("0")},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			srv := redistest.Start(t)
			var events guardtest.Events
			l := open(t, dial(t, srv.Addr()), redsynclock.WithObserver(events.Observe))
			pod := httplock.New(l, keyfuncs.Query("key"), middleware.WithMaxQueue(2))(http.NotFoundHandler())
			require.Equal(t, http.StatusNotFound, post(pod, "/?key=0").Code)

			outage.begin(srv)
			// Half of the requests overfill the queue of one key. The others have distinct keys.
			concurrently(10, func(i int) {
				watch := testkit.StartStopwatch()
				assert.Equal(t, http.StatusServiceUnavailable, post(pod, "/?key="+strconv.Itoa(i%2*i)).Code)
				assert.Less(t, watch.Stop(), time.Second)
			})
			outage.end(srv)
			require.Eventually(t, func() bool {
				return post(pod, "/?key=0").Code == http.StatusNotFound && len(guardtest.Of[lock.BackendRecovered](&events)) == 1
			}, patience, 50*time.Millisecond)
			failures := guardtest.Of[lock.BackendFailed](&events)
			require.Len(t, failures, 1)
			assert.ErrorContains(t, failures[0].Err, srv.Addr())
		})
	}
}

// openBehindProxy returns a Locker that has connected and loaded its scripts.
func openBehindProxy(t *testing.T, opts ...redsynclock.Option) (*redsynclock.Locker, *redistest.Server, *redistest.Proxy) {
	srv := redistest.Start(t)
	proxy := redistest.NewProxy(t, srv.Addr())
	l := open(t, dial(t, proxy.Addr()), opts...)
	require.NoError(t, hold(t, l, "warm").Release(t.Context()))
	return l, srv, proxy
}

func TestAbandonedAcquireLeavesNoKey(t *testing.T) {
	t.Parallel()
	l, srv, proxy := openBehindProxy(t)
	proxy.Hold(true)
	_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: longTTL})
	require.ErrorIs(t, err, lock.ErrUnavailable)
	proxy.Hold(false)
	require.Eventually(t, func() bool { return len(srv.Keys("*key}:reqlock-fence")) == 1 }, patience, time.Millisecond, "the acquire arrives")
	hold(t, open(t, dial(t, srv.Addr())), "key")
}

func TestAcquireAbandonedDuringTheLoginIsNeverSent(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	abandoned := make(chan struct{})
	l := open(t, dialWith(t, &redis.Options{Addr: srv.Addr(), CredentialsProvider: func() (string, string) {
		<-abandoned
		return "", ""
	}}))
	err := lockOnce(t, l, "abandoned")
	close(abandoned)
	require.ErrorIs(t, err, lock.ErrUnavailable)
	holdAfterOutage(t, l, "later")
	assert.Empty(t, srv.Keys("*abandoned*"), "a fence would outlast the clean-up")
}

func TestLostReplyIsNotContention(t *testing.T) {
	t.Parallel()
	l, srv, proxy := openBehindProxy(t)
	proxy.DropReplies(true)
	result := make(chan error)
	go func() {
		_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: longTTL})
		result <- err
	}()
	require.Eventually(t, func() bool { return len(srv.Keys(prefix+"key")) == 1 }, patience, time.Millisecond)
	proxy.Hold(true)
	proxy.CutAll()
	proxy.DropReplies(false)
	proxy.Hold(false)
	require.NoError(t, <-result)
}

func TestLeaseSurvivesAFailedRenewal(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	var events guardtest.Events
	l := open(t, dial(t, srv.Addr()), redsynclock.WithObserver(events.Observe))
	const ttl = 2 * time.Second
	lease, err := l.Acquire(t.Context(), "key", lock.Options{TTL: ttl})
	require.NoError(t, err)
	require.NoError(t, srv.Client().ACLSetUser(t.Context(), "default", "-evalsha").Err())
	guardtest.Await[lock.BackendFailed](t, &events)
	require.NoError(t, srv.Client().ACLSetUser(t.Context(), "default", "+evalsha").Err())

	_, err = l.Acquire(t.Context(), "key", lock.Options{Wait: ttl})
	require.ErrorIs(t, err, lock.ErrBusy)
	require.NoError(t, context.Cause(lease.Context()))
}

func TestOutageLastsWhileRedisRefusesWrites(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	var events guardtest.Events
	l := open(t, dial(t, srv.Addr()), redsynclock.WithObserver(events.Observe))
	lease := hold(t, l, "running")
	require.NoError(t, srv.Client().ConfigSet(t.Context(), "maxmemory", "1").Err())
	require.ErrorContains(t, lockOnce(t, l, "key"), "OOM")
	time.Sleep(1500 * time.Millisecond) // longer than the quiet period that ends an outage
	require.NoError(t, lease.Release(t.Context()))
	require.Empty(t, guardtest.Of[lock.BackendRecovered](&events))

	require.NoError(t, srv.Client().ConfigSet(t.Context(), "maxmemory", "0").Err())
	guardtest.Await[lock.BackendRecovered](t, &events)
}

func TestRetriesDuringAStallAddNoLoadAndFindTheKeyFree(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	l := open(t, dial(t, srv.Addr()))
	holdAfterOutage(t, l, "warm")
	srv.Pause()
	time.AfterFunc(2*time.Second, srv.Resume)
	const callers = 20
	concurrently(callers, func(i int) {
		err := lock.ErrUnavailable
		for start := time.Now(); errors.Is(err, lock.ErrUnavailable) && time.Since(start) < patience; time.Sleep(5 * time.Millisecond) {
			_, err = l.Acquire(t.Context(), strconv.Itoa(i), lock.Options{TTL: longTTL})
		}
		assert.NoError(t, err)
	})
	assert.Less(t, srv.Commands("set")["set"], int64(10*callers))
}
