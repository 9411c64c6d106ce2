package slots_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/internal/stores/slotpool"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/slots"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const poolKey = "reqlock:{model}:slots"

func discard(context.Context, lock.Event) {}

func openRedis(t testing.TB, client redis.UniversalClient, opts ...redislock.Option) *redislock.Locker {
	l, err := redislock.New(client, append([]redislock.Option{redislock.WithObserver(discard)}, opts...)...)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, l.Close()) })
	return l
}

func dial(t testing.TB, addr string) *redis.Client {
	client := redis.NewClient(&redis.Options{Addr: addr})
	t.Cleanup(func() { _ = client.Close() })
	return client
}

func newPool(t testing.TB, l lock.Locker, c slots.Config) *slots.Pool {
	c.Name = "model"
	p, err := slots.New(l, c)
	require.NoError(t, err)
	return p
}

func eventually(t testing.TB, condition func() bool) {
	t.Helper()
	require.Eventually(t, condition, testkit.LongTimeout, time.Millisecond)
}

// awaitWaiting waits until n requests of the pool's process are waiting.
func awaitWaiting(t testing.TB, p *slots.Pool, n int64) {
	t.Helper()
	pool, _ := slotpool.Open(p)
	eventually(t, func() bool { return pool.Stats.Waiting.Load() == n })
}

// awaitStored waits until Redis has n members of a kind: "q" for waiting requests, "h" for slots.
func awaitStored(t testing.TB, client redis.UniversalClient, kind string, n int64) {
	t.Helper()
	eventually(t, func() bool {
		stored, err := client.ZLexCount(context.Background(), poolKey, "("+kind+" ", "("+kind+"!").Result()
		return err == nil && stored == n
	})
}

// A service is one pool, opened by two pods.
type service struct {
	pods        [2]*slots.Pool
	awaitQueued func(n int64)
}

func redisService(t *testing.T, client redis.UniversalClient, c slots.Config) service {
	other, err := redsynclock.New(client, redsynclock.WithObserver(discard))
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, other.Close()) })
	return service{
		[2]*slots.Pool{newPool(t, openRedis(t, client), c), newPool(t, other, c)},
		func(n int64) { awaitStored(t, client, "q", n) },
	}
}

// onEachStore runs test in memory, and on Redis with one pod of each Redis Locker.
func onEachStore(t *testing.T, c slots.Config, test func(*testing.T, service)) {
	t.Parallel()
	t.Run("memory", func(t *testing.T) {
		l := memlock.New()
		p := newPool(t, l, c)
		test(t, service{[2]*slots.Pool{p, newPool(t, l, c)}, func(n int64) { awaitWaiting(t, p, n) }})
	})
	t.Run("redis", func(t *testing.T) { test(t, redisService(t, redistest.Start(t).Client(), c)) })
}

func acquire(t testing.TB, p *slots.Pool, tenant string) *slots.Slot {
	t.Helper()
	slot, err := p.Acquire(t.Context(), tenant)
	require.NoError(t, err)
	t.Cleanup(slot.Release)
	return slot
}

type result struct {
	slot *slots.Slot
	err  error
}

// start calls Acquire in the background.
func start(ctx context.Context, p *slots.Pool, tenant string) <-chan result {
	done := make(chan result, 1)
	go func() {
		slot, err := p.Acquire(ctx, tenant)
		done <- result{slot, err}
	}()
	return done
}

func receive[T any](t testing.TB, c <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-c:
	case <-time.After(testkit.LongTimeout):
		t.Fatal("timed out")
	}
	return value
}

func granted(t testing.TB, c <-chan result) *slots.Slot {
	t.Helper()
	r := receive(t, c)
	require.NoError(t, r.err)
	t.Cleanup(r.slot.Release)
	return r.slot
}

// grantOrder queues requests behind the only slot, alternately on each pod, and returns their
// names in the order of the grants. The first letter of a name is the tenant.
func grantOrder(t *testing.T, s service, names []string) (order []string) {
	holder, grants := acquire(t, s.pods[0], "holder"), make(chan string, len(names))
	for i, name := range names {
		go func() {
			if slot, err := s.pods[i%2].Acquire(t.Context(), name[:1]); assert.NoError(t, err) {
				grants <- name
				slot.Release()
			}
		}()
		s.awaitQueued(int64(i + 1))
	}

	holder.Release()
	for range names {
		order = append(order, receive(t, grants))
	}
	return order
}

func checkRotation(t *testing.T, s service) {
	order := grantOrder(t, s, strings.Fields("c1 c2 c3 c4 a1 b1 a2 d1"))
	assert.Equal(t, strings.Fields("c1 a1 b1 d1 c2 a2 c3 c4"), order)
}

func TestTenantsRotateAndKeepTheirOrder(t *testing.T) {
	onEachStore(t, slots.Config{Size: 1}, checkRotation)
}

func TestBatchJobDoesNotBlockAnotherTenant(t *testing.T) {
	onEachStore(t, slots.Config{Size: 1}, func(t *testing.T, s service) {
		order := grantOrder(t, s, append(slices.Repeat([]string{"batch"}, 20), "user"))
		assert.Equal(t, 1, slices.Index(order, "user"))
	})
}

func TestSizeIsNeverExceeded(t *testing.T) {
	onEachStore(t, slots.Config{Size: 8}, func(t *testing.T, s service) {
		var running, served atomic.Int64
		var wg sync.WaitGroup
		for i := range 120 {
			wg.Go(func() {
				// Some requests leave while they wait, or just as they get their slot.
				ctx, cancel := context.WithTimeout(t.Context(), []time.Duration{time.Minute, time.Duration(i) * time.Millisecond}[i/2%2])
				defer cancel()
				if slot, err := s.pods[i%2].Acquire(ctx, fmt.Sprint(i%5)); err == nil {
					defer slot.Release()
					assert.LessOrEqual(t, running.Add(1), int64(8))
					time.Sleep(10 * time.Millisecond)
					running.Add(-1)
					served.Add(1)
				}
			})
		}
		wg.Wait()
		assert.GreaterOrEqual(t, served.Load(), int64(60))

		for range 8 { // no slot has leaked
			acquire(t, s.pods[0], "a")
		}
	})
}

func TestTenantAtItsLimitLeavesSlotsToOthersAndKeepsItsPosition(t *testing.T) {
	onEachStore(t, slots.Config{Size: 2, PerTenant: 1}, func(t *testing.T, s service) {
		first, second := acquire(t, s.pods[0], "a"), start(t.Context(), s.pods[1], "a")
		s.awaitQueued(1)
		acquire(t, s.pods[1], "b")
		start(t.Context(), s.pods[0], "c")
		s.awaitQueued(2)
		first.Release()
		granted(t, second)
	})
}

func TestFullQueueRejectsOnlyItsTenant(t *testing.T) {
	onEachStore(t, slots.Config{Size: 1, MaxQueue: 1, Wait: time.Hour}, func(t *testing.T, s service) {
		acquire(t, s.pods[0], "a")
		start(t.Context(), s.pods[0], "a")
		s.awaitQueued(1)
		require.ErrorIs(t, receive(t, start(t.Context(), s.pods[1], "a")).err, slots.ErrNoCapacity)
		// Similar, empty and very long names are different tenants.
		for i, tenant := range []string{"", "a ", "a,1 b", "{a}\x00\xff", strings.Repeat("a", 1<<20), strings.Repeat("a", 1<<20) + "b"} {
			start(t.Context(), s.pods[1], tenant)
			s.awaitQueued(int64(i + 2))
		}
	})
}

func TestBurstUsesFreeSlotsBeforeTheQueue(t *testing.T) {
	onEachStore(t, slots.Config{Size: 20, MaxQueue: 1}, func(t *testing.T, s service) {
		var burst []<-chan result
		for range 20 {
			burst = append(burst, start(t.Context(), s.pods[0], "a"))
		}
		for _, request := range burst {
			granted(t, request)
		}
	})
}

func TestWaitEnds(t *testing.T) {
	onEachStore(t, slots.Config{Size: 1, Wait: time.Millisecond}, func(t *testing.T, s service) {
		acquire(t, s.pods[0], "a") // even if the first round trip takes longer than Wait
		require.ErrorIs(t, receive(t, start(t.Context(), s.pods[1], "b")).err, slots.ErrNoCapacity)
		s.awaitQueued(0)
	})
}

func TestCancelledRequestLeavesTheQueue(t *testing.T) {
	onEachStore(t, slots.Config{Size: 1}, func(t *testing.T, s service) {
		holder := acquire(t, s.pods[0], "a")
		ctx, cancel := context.WithCancelCause(t.Context())
		waiter := start(ctx, s.pods[1], "b")
		s.awaitQueued(1)

		cancel(assert.AnError)
		require.ErrorIs(t, receive(t, waiter).err, assert.AnError)
		s.awaitQueued(0)

		holder.Release()
		assert.ErrorIs(t, context.Cause(holder.Context()), lock.ErrReleased)
		acquire(t, s.pods[1], "c")

		holder.Release() // frees nothing
		start(t.Context(), s.pods[0], "d")
		s.awaitQueued(1)
	})
}

func TestNewReportsEveryProblem(t *testing.T) {
	_, err := slots.New(nil, slots.Config{PerTenant: -1, MaxQueue: 10_001, Wait: 30})
	for _, problem := range []string{"Name", "Size", "PerTenant", "MaxQueue", "Wait", "the Locker is nil"} {
		assert.ErrorContains(t, err, problem)
	}

	l := memlock.New()
	newPool(t, l, slots.Config{Size: 1})
	_, err = slots.New(l, slots.Config{Name: "model", Size: 2})
	assert.ErrorContains(t, err, "use the same limits or another Name")
}

func TestLockerWithoutSlotsNamesTheRemedy(t *testing.T) {
	var clients []redis.UniversalClient
	for _, server := range redistest.StartMasters(t, 3) {
		clients = append(clients, server.Client())
	}
	quorum, err := redislock.NewQuorum(clients)
	require.NoError(t, err)
	defer quorum.Close()
	for _, l := range []lock.Locker{quorum, lock.Open} {
		_, err = slots.New(l, slots.Config{Name: "model", Size: 1})
		assert.ErrorContains(t, err, "pass a Locker from redislock.New, redsynclock.New or memlock.New")
	}
}
