// Package inspecttest checks implementations of [lock.Inspector].
package inspecttest

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
)

const (
	ttl      = 3 * time.Second
	patience = 20 * time.Second
)

// A Locker is a lock.Locker that can be inspected.
type Locker interface {
	lock.Locker
	lock.Inspector
}

// Run checks that l can list and end its own leases and those of peer, a second Locker on
// the same back end. peer may be nil. The subtests are parallel.
func Run(t *testing.T, l Locker, peer lock.Locker) {
	for where, owner := range map[string]lock.Locker{"local": l, "peer": peer} {
		if owner == nil {
			continue
		}
		for name, test := range map[string]func(*testing.T, Locker, lock.Locker){
			"paging": paging, "odd keys": oddKeys, "interrupt": interrupt, "force release": forceRelease,
		} {
			t.Run(where+" "+name, func(t *testing.T) {
				t.Parallel()
				test(t, l, owner)
			})
		}
	}
}

// Hold acquires a key until the end of the test.
func Hold(t testing.TB, l lock.Locker, key string) lock.Lease {
	t.Helper()
	lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: ttl, Wait: patience})
	require.NoError(t, err)
	t.Cleanup(func() { _ = lease.Release(context.Background()) })
	return lease
}

// Only returns the one held key with the prefix.
func Only(t *testing.T, l lock.Inspector, prefix string) lock.HeldKey {
	t.Helper()
	page, err := l.Inspect(t.Context(), lock.Query{Prefix: prefix})
	require.NoError(t, err)
	require.Len(t, page.Keys, 1, "prefix %q", prefix)
	return page.Keys[0]
}

func paging(t *testing.T, l Locker, owner lock.Locker) {
	var want, got []string
	for i := range 12 {
		want = append(want, Hold(t, owner, fmt.Sprintf("%s/%02d", t.Name(), i)).Key())
	}
	require.NoError(t, Hold(t, owner, t.Name()+"/released").Release(t.Context()))

	q := lock.Query{Prefix: t.Name(), Limit: 5}
	for _, size := range []int{5, 5, 2} {
		page, err := l.Inspect(t.Context(), q)
		require.NoError(t, err)
		require.Len(t, page.Keys, size)
		for _, held := range page.Keys {
			got = append(got, held.Key)
		}
		q.Cursor = page.Next
	}
	require.Empty(t, q.Cursor)
	require.Equal(t, want, got)
}

func oddKeys(t *testing.T, l Locker, owner lock.Locker) {
	for _, odd := range []string{"a~", "*", "?", "[a]", `\`, "{x}", "}:lock", "%7B", "\x00\xff", ":reqlock-fence"} {
		key := Hold(t, owner, t.Name()+odd).Key()
		require.Equal(t, key, Only(t, l, key).Key)
	}
	long := Hold(t, owner, t.Name()+strings.Repeat("z", 300)).Key()
	requireAction(t, l.ForceRelease, Only(t, l, long).ID, true)
}

func interrupt(t *testing.T, l Locker, owner lock.Locker) {
	start := time.Now()
	lease := Hold(t, owner, t.Name())
	held := Only(t, l, t.Name())
	require.LessOrEqual(t, held.Age, time.Since(start))
	require.LessOrEqual(t, held.TTL, ttl)
	require.Zero(t, held.Waiters)

	requireAction(t, l.InterruptLease, held.ID, true)
	receive(t, lease.Context().Done())
	require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrInterrupted)
	after := Only(t, l, t.Name())
	require.Equal(t, held.ID, after.ID, "an interrupt does not free the key")
	require.Equal(t, lease.Fence(), after.Fence)
	if lease.Fence() > 0 {
		require.Positive(t, after.Age)
	}
}

func forceRelease(t *testing.T, l Locker, owner lock.Locker) {
	first := Hold(t, owner, t.Name())
	granted := make(chan lock.Lease, 2)
	for range cap(granted) {
		go func() {
			lease, _ := l.Acquire(t.Context(), t.Name(), lock.Options{TTL: ttl, Wait: patience})
			granted <- lease
		}()
	}
	require.Eventually(t, func() bool { return Only(t, l, t.Name()).Waiters == 2 }, patience, 10*time.Millisecond)

	id := Only(t, l, t.Name()).ID
	requireAction(t, l.ForceRelease, id, true)
	second := receive(t, granted)
	require.NotNil(t, second)
	for _, stale := range []string{id, "", "nonsense"} {
		requireAction(t, l.ForceRelease, stale, false)
		requireAction(t, l.InterruptLease, stale, false)
	}
	receive(t, first.Context().Done())
	require.ErrorIs(t, context.Cause(first.Context()), lock.ErrLost)
	require.ErrorIs(t, first.Release(t.Context()), lock.ErrLost)

	require.Empty(t, granted, "the former holder's release must not admit a third holder")
	require.NoError(t, second.Context().Err())
	require.NoError(t, second.Release(t.Context()))
	third := receive(t, granted)
	require.NotNil(t, third)
	require.NoError(t, third.Release(t.Context()))
}

func requireAction(t *testing.T, action func(context.Context, string) (bool, error), id string, want bool) {
	t.Helper()
	done, err := action(t.Context(), id)
	require.NoError(t, err)
	require.Equal(t, want, done, "ID %q", id)
}

func receive[T any](t *testing.T, from <-chan T) (v T) {
	t.Helper()
	select {
	case v = <-from:
	case <-time.After(patience):
		t.Fatal("timed out")
	}
	return v
}
