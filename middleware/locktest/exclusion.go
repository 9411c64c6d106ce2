package locktest

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
)

// contend distributes workers over lockers. Each worker repeatedly acquires one of the keys,
// and calls inside while it holds the lease.
func contend(t *testing.T, lockers []lock.Locker, keys []string, workers, rounds int, inside func(key int, lease lock.Lease)) {
	var wg sync.WaitGroup
	for w := range workers {
		wg.Go(func() {
			for r := range rounds {
				k := (w + r) % len(keys)
				o := lock.Options{TTL: longTTL, Wait: 3 * eventTimeout, MaxQueue: workers}
				if r%2 == 1 {
					o.Work = fmt.Sprint("worker ", w)
				}
				lease, err := lockers[w%len(lockers)].Acquire(t.Context(), keys[k], o)
				if !assert.NoError(t, err) {
					return
				}

				inside(k, lease)
				assert.NoError(t, lease.Release(t.Context()))
			}
		})
	}
	wg.Wait()
}

func neverOverlap(t *testing.T, f Fixture) { overlap(t, f.Locker) }

func neverOverlapPeer(t *testing.T, f Fixture) { overlap(t, f.Locker, f.Peer) }

func overlap(t *testing.T, lockers ...lock.Locker) {
	const workers, rounds = 24, 20

	// The fields are not synchronized, so that the race detector reports two concurrent holders
	// even if the assertions miss them.
	type guarded struct {
		inside bool
		count  int
		last   lock.Lease
	}
	keys := []string{"a", "b", "c"}
	cells := make([]guarded, len(keys))

	contend(t, lockers, keys, workers, rounds, func(key int, lease lock.Lease) {
		c := &cells[key]
		assert.False(t, c.inside, "two callers hold the key concurrently")
		if c.last != nil {
			assert.Error(t, c.last.Context().Err(), "the context of the previous holder is not cancelled")
		}
		c.inside, c.last = true, lease
		count := c.count
		time.Sleep(10 * time.Microsecond) // Give other workers a chance to overlap.
		c.count = count + 1
		c.inside = false
	})

	total := 0
	for _, c := range cells {
		total += c.count
	}
	require.Equal(t, workers*rounds, total, "updates were lost, because two callers held a key concurrently")
}

func keysAreIndependent(t *testing.T, f Fixture) {
	held := hold(t, f.Locker, "held", longTTL)
	waiter := enqueue(t.Context(), t, f.Locker, "held", 1)
	requireFree(t, f.Locker, "other")
	release(t, held)
	release(t, awaitLease(t, waiter, eventTimeout, "the waiter's lease"))
}

func outlivesTTL(t *testing.T, f Fixture) { outlives(t, f, f.Locker, f.Locker) }

func outlivesTTLPeer(t *testing.T, f Fixture) { outlives(t, f, f.Locker, f.Peer) }

func outlives(t *testing.T, f Fixture, holder, other lock.Locker) {
	lease := hold(t, holder, "key", f.shortTTL())
	got, err := other.Acquire(t.Context(), "key", lock.Options{TTL: f.shortTTL(), Wait: 3 * f.shortTTL()})
	requireDenied(t, got, err, lock.ErrBusy)
	requireAlive(t, lease, 0)
	release(t, lease)
	requireFree(t, other, "key")
}

func thousandsOfKeys(t *testing.T, f Fixture) {
	const n, workers = 5000, 64
	each := func(do func(i int)) {
		var next atomic.Int64
		var wg sync.WaitGroup
		for range workers {
			wg.Go(func() {
				for i := int(next.Add(1)) - 1; i < n && !t.Failed(); i = int(next.Add(1)) - 1 {
					do(i)
				}
			})
		}
		wg.Wait()
	}

	key := func(i int) string { return fmt.Sprintf("key-%d", i) }
	try := func(i int) (lock.Lease, error) {
		return f.Locker.Acquire(t.Context(), key(i), lock.Options{TTL: longTTL})
	}

	leases := make([]lock.Lease, n)
	each(func(i int) {
		var err error
		leases[i], err = try(i)
		assert.NoError(t, err)
	})
	require.False(t, t.Failed(), "all keys must be held concurrently")

	each(func(i int) {
		_, err := try(i)
		assert.ErrorIs(t, err, lock.ErrBusy)
	})

	each(func(i int) { assert.NoError(t, leases[i].Release(t.Context())) })
	each(func(i int) {
		lease, err := try(i)
		if assert.NoError(t, err, "all keys must be free again") {
			assert.NoError(t, lease.Release(t.Context()))
		}
	})
}

func anyBytes(t *testing.T, f Fixture) {
	long := strings.Repeat("k", 100_000)
	sum := sha256.Sum256([]byte(long + "1"))
	keys := []string{
		"a", "A", " a", "a ", "a:b", "a:", ":a", ":", "a/b", "a\\b", "a*", "a?", "%61",
		"{a}", "{a}b", "{b}", "a{b}", "{", "}", "{}", "{}a", "{{a}}",
		"a\n", "a\r\n", "\n", "a\x00", "a\x00b", "\x00",
		"\xff", "\xfe", "\xff\xfe", "\ufffd", "é", "e\u0301",
		long, long + "1", long + "2", string(sum[:]), hex.EncodeToString(sum[:]),
	}

	leases := make([]lock.Lease, len(keys))
	for i, key := range keys {
		lease, err := f.Locker.Acquire(t.Context(), key, lock.Options{TTL: longTTL})
		require.NoErrorf(t, err, "%.20q shares a lock with an earlier key", key)
		require.True(t, lease.Key() == key, "Key must return the argument of Acquire")
		leases[i] = lease
	}

	for i, key := range keys {
		requireBusy(t, f.Locker, key)
		release(t, leases[i])
		requireFree(t, f.Locker, key)
	}
}

func emptyKey(t *testing.T, f Fixture) {
	for _, wait := range []time.Duration{0, eventTimeout} {
		lease, err := f.Locker.Acquire(t.Context(), "", lock.Options{Wait: wait})
		requireDenied(t, lease, err, nil)
	}
	held, err := f.Locker.Interrupt(t.Context(), "")
	require.False(t, held)
	requireDenied(t, nil, err, nil)
}

func badOptions(t *testing.T, f Fixture) {
	for _, o := range []lock.Options{
		{TTL: -time.Second},
		{TTL: lock.MinTTL - 1},
		{Wait: -1},
		{Wait: time.Second, MaxQueue: -1},
	} {
		lease, err := f.Locker.Acquire(t.Context(), "key", o)
		requireDenied(t, lease, err, nil)

		done, cancel := context.WithCancel(t.Context())
		cancel()
		lease, err = f.Locker.Acquire(done, "key", o)
		requireDenied(t, lease, err, nil)
	}
	requireFree(t, f.Locker, "key")
}

// fences checks that the fences of one key increase. A Locker without fences must always return
// 0.
type fences struct {
	seen bool
	last uint64
}

func (f *fences) check(t *testing.T, lease lock.Lease) {
	t.Helper()
	fence := lease.Fence()
	switch {
	case !f.seen:
	case f.last == 0:
		assert.Zero(t, fence, "a Locker that has returned the fence 0 must always return 0")
	default:
		assert.Greater(t, fence, f.last, "the fence has not increased")
	}
	assert.Less(t, fence, uint64(1)<<53)
	f.seen, f.last = true, fence
}

func fencesIncrease(t *testing.T, f Fixture) { checkFences(t, f.Locker) }

func fencesIncreasePeer(t *testing.T, f Fixture) { checkFences(t, f.Locker, f.Peer) }

func checkFences(t *testing.T, lockers ...lock.Locker) {
	keys := []string{"a", "b"}
	seen := make([]fences, len(keys))
	for i := range 20 { // without contention
		for k, key := range keys {
			lease := hold(t, lockers[i%len(lockers)], key, longTTL)
			seen[k].check(t, lease)
			release(t, lease)
		}
	}
	contend(t, lockers, keys, 8, 20, func(key int, lease lock.Lease) { seen[key].check(t, lease) })
}

func fencesIncreaseAfterLoss(t *testing.T, f Fixture) {
	var seen fences
	for range 5 {
		for _, l := range f.lockers() {
			lease := hold(t, l, "key", longTTL)
			seen.check(t, lease)
			f.Lose("key")
			require.ErrorIs(t, lease.Release(t.Context()), lock.ErrLost)
		}
	}
}
