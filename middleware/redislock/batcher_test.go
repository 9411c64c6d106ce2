package redislock_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// openSerial opens a Locker that has only one round trip in flight. All calls that arrive
// in the meantime share the next round trip.
func openSerial(t *testing.T, addr string) *redislock.Locker {
	t.Helper()
	l := open(t, dialPool(t, addr, 1))
	release(t, acquire(t, l, "warm", lock.Options{}))
	return l
}

func TestConcurrentCallsShareRoundTrips(t *testing.T) {
	t.Parallel()
	const callers = 200
	b := startBackend(t)
	l := openSerial(t, b.proxy.Addr())
	b.proxy.Delay(20 * time.Millisecond)
	sent, read := b.Commands("evalsha")["evalsha"], reads(t, b.Server)
	acquireMany(t, l, callers)
	sent, read = b.Commands("evalsha")["evalsha"]-sent, reads(t, b.Server)-read
	require.EqualValues(t, 2*callers, sent)
	require.Less(t, read, sent/5)
}

func TestErrorForOneKeyDoesNotFailItsBatch(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	l := openSerial(t, b.proxy.Addr())
	require.NoError(t, b.Client().HSet(t.Context(), lockKey("key7"), "a", "b").Err())
	b.proxy.Delay(20 * time.Millisecond)

	sent, read := b.Commands("evalsha")["evalsha"], reads(t, b.Server)
	var all sync.WaitGroup
	for i := range 50 {
		all.Go(func() {
			lease, err := l.Acquire(t.Context(), fmt.Sprint("key", i), lock.Options{Wait: patience})
			if i == 7 {
				assert.ErrorIs(t, err, lock.ErrUnavailable)
				assert.ErrorContains(t, err, "WRONGTYPE")
			} else if assert.NoError(t, err) {
				assert.NoError(t, lease.Release(t.Context()))
			}
		})
	}
	all.Wait()

	sent, read = b.Commands("evalsha")["evalsha"]-sent, reads(t, b.Server)-read
	require.Less(t, read, sent/2, "the calls must share round trips")
}

// The Locker sends a flushed script again, even if the flush happens in the middle of a batch.
func TestLockingSurvivesConstantScriptFlushes(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	l := openSerial(t, server.Addr())

	flushing, stop := context.WithCancel(t.Context())
	var flusher sync.WaitGroup
	flusher.Go(func() {
		for flushing.Err() == nil {
			assert.NoError(t, server.Client().ScriptFlush(t.Context()).Err())
		}
	})

	before := server.Commands("eval")["eval"]
	for range 20 {
		acquireMany(t, l, 50)
	}
	stop()
	flusher.Wait()
	require.Greater(t, server.Commands("eval")["eval"]-before, int64(20))
}

// While they wait for a round trip, one call is cancelled and another is ended by Close.
func TestCallThatEndsBeforeItsRoundTripSendsNothing(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.openWith(f.pool(1))
		f.silence()

		o := lock.Options{Wait: patience}
		first := acquireKeyLater(t.Context(), l, "first", o)
		settle()
		ctx, cancel := context.WithCancel(t.Context())
		second, third := acquireKeyLater(ctx, l, "second", o), acquireKeyLater(t.Context(), l, "third", o)
		settle()

		cancel()
		require.ErrorIs(t, (<-second).err, context.Canceled)

		closed := make(chan error, 1)
		go func() { closed <- l.Close() }()
		require.ErrorIs(t, (<-third).err, lock.ErrUnavailable)

		f.heal()
		require.ErrorIs(t, (<-first).err, lock.ErrUnavailable)
		require.NoError(t, <-closed)

		sent := fmt.Sprint(f.takeScripts())
		require.Contains(t, sent, "{first}")
		require.NotContains(t, sent, "{second}")
		require.NotContains(t, sent, "{third}")
	})
}

func TestBatchesFormEarlyAndWaitForNoReply(t *testing.T) {
	t.Parallel()
	const callers = 500 // more than one batch can hold
	var running sync.WaitGroup
	defer running.Wait()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	client, sizes := dialPool(t, redistest.Start(t).Addr(), 2*callers), make(chan int)

	client.AddHook(roundTripHook(func(cmds []redis.Cmder) error { // never sends the commands
		select {
		case sizes <- len(cmds):
		case <-ctx.Done():
		}
		<-ctx.Done()
		return ctx.Err()
	}))
	l := open(t, client)

	start := make(chan struct{})
	for i := range callers {
		running.Go(func() {
			<-start
			_, _ = l.Acquire(ctx, fmt.Sprint("key", i), lock.Options{Wait: patience})
		})
	}
	close(start)

	roundTrips := 0
	for sent := 0; sent < callers; roundTrips++ {
		select {
		case size := <-sizes:
			sent += size
		case <-time.After(patience):
			t.Fatalf("only %d of %d calls were sent", sent, callers)
		}
	}
	require.Less(t, roundTrips, callers, "calls share round trips although connections are free")
}

// More calls wait for the only connection than one batch can hold.
func TestQueuedCallsFailWhenAnOutageIsDetected(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.openWith(f.pool(1))
		f.silence()

		start := time.Now()
		var all sync.WaitGroup
		for i := range 400 {
			all.Go(func() {
				_, err := l.Acquire(t.Context(), fmt.Sprint("key", i), lock.Options{Wait: time.Minute})
				assert.ErrorIs(t, err, lock.ErrUnavailable)
			})
		}
		all.Wait()
		require.Less(t, time.Since(start), time.Second)
	})
}

// A release must not wait while acquires occupy all of their connections.
func TestAcquiresDoNotStarveARelease(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.openWith(f.hooked(2, func(_ *hookedConn, sent string) { // a pool of two has one connection for acquires
			if strings.Contains(sent, "{key") {
				time.Sleep(100 * time.Millisecond)
			}
		}))
		held := acquire(t, l, "held", lock.Options{})

		var all sync.WaitGroup
		defer all.Wait()
		all.Go(func() { acquireMany(t, l, 10) })
		settle()

		start := time.Now()
		release(t, held)
		assertElapsed(t, 0, start)
		require.False(t, f.locked("held"))
	})
}

// A batchLocker is a Locker with WithSingleShard whose batches a test can compose.
type batchLocker struct {
	*redislock.Locker
	t         *testing.T
	gate      chan struct{}    // blocks commands while it is full
	blocked   atomic.Bool      // a command has reached the gate
	combined  atomic.Int32     // number of scripts for several locks
	onCombine func(args []any) // optional; runs before the first of those scripts is sent
}

func openBatching(t *testing.T, client *redis.Client, opts ...redislock.Option) *batchLocker {
	l := &batchLocker{t: t, gate: make(chan struct{}, 1)}
	o := client.Options()
	client = newClient(t, &redis.Options{Addr: o.Addr, Dialer: o.Dialer, Username: o.Username, Password: o.Password, PoolSize: 1})

	client.AddHook(beforeCommand(func(cmd redis.Cmder) {
		l.blocked.Store(true)
		l.gate <- struct{}{}
		<-l.gate
		if args := cmd.Args(); len(args) > 4 && strings.HasSuffix(*args[4].(*string), ":lock") { // KEYS[2]
			if l.combined.Add(1) == 1 && l.onCombine != nil {
				l.onCombine(args)
			}
		}
	}))

	l.Locker = open(t, client, append(opts, redislock.WithSingleShard())...)
	release(t, acquire(t, l, "warm", lock.Options{Work: "opens the inbox"}))
	return l
}

// together queues n calls while first occupies the only connection.
func (l *batchLocker) together(first func(), n int, call func(i int)) {
	var started, all sync.WaitGroup
	before := l.combined.Load()
	l.gate <- struct{}{}
	l.blocked.Store(false)
	all.Go(first)
	eventually(l.t, l.blocked.Load)

	started.Add(n)
	for i := range n {
		all.Go(func() {
			started.Done()
			call(i)
		})
	}
	started.Wait()
	time.Sleep(50 * time.Millisecond) // a call that is later still gets the right result

	<-l.gate
	all.Wait()
	require.Greater(l.t, l.combined.Load(), before, "no script was shared")
}

// acquireAll tries the keys in one batch. Each call has its own TTL and work.
func (l *batchLocker) acquireAll(keys ...string) []grant {
	ctx, grants := l.t.Context(), make([]grant, len(keys))
	l.together(func() { _, _ = l.Acquire(ctx, "first acquire", lock.Options{TTL: longTTL}) }, len(keys), func(i int) {
		grants[i].lease, grants[i].err = l.Acquire(ctx, keys[i], lock.Options{TTL: time.Duration(i+1) * time.Hour, Work: fmt.Sprint(i)})
	})
	return grants
}

func (l *batchLocker) releaseAll(leases ...lock.Lease) []error {
	ctx, errs := l.t.Context(), make([]error, len(leases))
	first := acquire(l.t, l, "first release", lock.Options{TTL: longTTL})
	l.together(func() { assert.NoError(l.t, first.Release(ctx)) }, len(leases), func(i int) { errs[i] = leases[i].Release(ctx) })
	return errs
}

func TestSingleShardAcquiresAMixedBatch(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	admin, ctx, o := server.Client(), t.Context(), lock.Options{TTL: longTTL}
	l, peer := openBatching(t, admin), open(t, admin)

	const ahead = uint64(1) << 52
	earlier := acquire(t, peer, "free", o)
	release(t, earlier)
	held := acquire(t, peer, "held", o)
	require.NoError(t, admin.Set(ctx, "reqlock:{ahead}:fence", ahead, 0).Err())
	require.NoError(t, admin.HSet(ctx, "reqlock:{foreign}:fence", "a", "b").Err())
	require.NoError(t, admin.Set(ctx, lockKey("key"), "dead holder", longTTL).Err())
	waiter := enqueue(ctx, t, server, peer, 0, o)
	require.NoError(t, admin.Del(ctx, lockKey("key")).Err())

	got := l.acquireAll("free", "ahead", "held", "key", "foreign", "twice", "twice")
	for i, key := range []string{"free", "ahead"} {
		require.NoError(t, got[i].err)
		fence, ttl := "reqlock:{"+key+"}:fence", time.Duration(i+1)*time.Hour
		require.Equal(t, fmt.Sprint(got[i].lease.Fence()+63), admin.Get(ctx, fence).Val())
		require.InDelta(t, ttl, admin.PTTL(ctx, lockKey(key)).Val(), float64(patience))
		require.InDelta(t, ttl+time.Minute, admin.PTTL(ctx, fence).Val(), float64(patience))
		release(t, got[i].lease)
	}

	require.Greater(t, got[0].lease.Fence(), earlier.Fence())
	require.Equal(t, ahead+1, got[1].lease.Fence())

	require.ErrorIs(t, got[2].err, lock.ErrBusy)
	release(t, held)

	require.ErrorIs(t, got[3].err, lock.ErrBusy, "the batch overtook a waiter")
	release(t, requireGranted(t, waiter, patience))

	require.ErrorContains(t, got[4].err, "WRONGTYPE")
	require.Empty(t, server.Keys(lockKey("foreign")))
	require.NotEqual(t, got[5].err == nil, got[6].err == nil, "exactly one call gets the key")
}

func TestSingleShardReleasesAMixedBatch(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	admin, ctx, o := server.Client(), t.Context(), lock.Options{TTL: longTTL}
	l := openBatching(t, admin)
	var leases []lock.Lease
	for _, key := range []string{"free", "key", "expired", "stolen"} {
		leases = append(leases, acquire(t, l, key, o))
	}
	waiter := enqueue(ctx, t, server, open(t, admin), 0, o)
	require.NoError(t, admin.Del(ctx, lockKey("expired")).Err())
	require.NoError(t, admin.Set(ctx, lockKey("stolen"), "another", 0).Err())

	require.Equal(t, []error{nil, nil, lock.ErrExpired, lock.ErrStolen}, l.releaseAll(leases...))
	require.ElementsMatch(t, []string{lockKey("key"), lockKey("stolen")}, server.Keys("*:lock"))
	release(t, requireGranted(t, waiter, patience))
}

func TestSingleShardCleansUpALostBatchAndRefusesItLater(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := openBatching(t, f.client(), defaultTimeout)
		var batch []any
		l.onCombine = func(args []any) {
			batch = args
			f.holdReplies()
		}

		for _, g := range l.acquireAll("a", "b", "c", "d") {
			require.ErrorIs(t, g.err, lock.ErrUnavailable)
		}
		require.Len(t, f.keys("*:?[abcd]?:fence"), 4, "Redis has run the batch")

		f.heal()
		f.requireUnlocked("a")

		require.NoError(t, f.admin.Do(t.Context(), batch...).Err())
		require.Empty(t, f.keys("*:?[abcd]?:lock"))
	})
}

func TestSingleShardGrantsNothingDuringAFailure(t *testing.T) {
	t.Parallel()
	for _, f := range []failure{restarted, outOfMemory} {
		t.Run(f.name, func(t *testing.T) {
			b := startBackend(t)
			l := openBatching(t, dial(t, b.proxy.Addr()), redislock.WithRestartGrace(time.Hour))
			awaitWarm(t, 1, b.Server)

			f.begin(t, b)
			b.proxy.Delay(10 * time.Millisecond)
			each(t, 50, func(i int) {
				_, err := l.Acquire(t.Context(), fmt.Sprint(i), lock.Options{})
				assert.ErrorIs(t, err, lock.ErrUnavailable)
			})
			require.Empty(t, b.Keys("*:lock"))
		})
	}
}

func TestSingleShardWorksAndWarnsIfItsScriptIsRefused(t *testing.T) {
	t.Parallel()
	_, client := without("mget").start(t)
	seen := new(guardtest.Events)
	l := openBatching(t, client(), redislock.WithObserver(seen.Observe))
	var leases []lock.Lease
	for i := range 4 {
		leases = append(leases, acquire(t, l, fmt.Sprint(i), lock.Options{TTL: longTTL}))
	}
	require.NoError(t, errors.Join(l.releaseAll(leases...)...))
	require.Len(t, seen.All(), 1)
	require.ErrorContains(t, guardtest.Await[lock.Degraded](t, seen).Err, "allow MGET")
}
