package redislock_test

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/runs"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// The connections of a bubble expose no socket, like those of TLS. After a cut, each connection
// therefore fails only when it is used.

func TestClosedConnectionsDoNotDelayARenewal(t *testing.T) {
	onEachTopology(t, func(t *testing.T, q fakes) {
		seen := new(guardtest.Events)
		l := q.open(redislock.WithObserver(seen.Observe))

		// Renewals overlap on a slow link, so they open several connections.
		q.each(func(f *fake) { f.delay(100 * time.Millisecond) })
		each(t, 10, func(i int) {
			time.Sleep(time.Duration(i) * 50 * time.Millisecond)
			other := acquire(t, l, fmt.Sprint("other", i), lock.Options{TTL: 1500 * time.Millisecond})
			time.Sleep(2 * time.Second)
			release(t, other)
		})
		q.each((*fake).heal)
		time.Sleep(time.Second)

		lease := acquire(t, l, "key", lock.Options{TTL: lock.DefaultTTL})
		settle()
		q.each((*fake).cut)
		_, err := q.peer().Interrupt(t.Context(), "key")
		require.NoError(t, err)

		time.Sleep(lock.DefaultTTL / 3)
		assert.ErrorIs(t, context.Cause(lease.Context()), lock.ErrInterrupted)
		assert.Empty(t, guardtest.Of[lock.BackendFailed](seen))
	})
}

// go-redis pools a connection whose dial has outlasted its caller. Such a connection has never had
// a reply, so its failure does not make the pool discard the others.
func TestClosedUnusedConnectionsDoNotDelayARenewal(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		seen := new(guardtest.Events)
		l := f.open(redislock.WithObserver(seen.Observe))

		// The renewals dial until the lease is lost, and their dials succeed afterwards.
		lost := acquire(t, l, "lost", lock.Options{TTL: 3 * time.Second})
		f.silence()
		f.cut()
		<-lost.Context().Done()
		settle()
		f.heal()
		time.Sleep(5 * time.Second)
		require.Len(t, guardtest.Of[lock.BackendRecovered](seen), 1)

		lease := acquire(t, l, "key", lock.Options{TTL: lock.DefaultTTL})
		f.cut()
		_, err := f.peer().Interrupt(t.Context(), "key")
		require.NoError(t, err)

		time.Sleep(lock.DefaultTTL / 3)
		assert.ErrorIs(t, context.Cause(lease.Context()), lock.ErrInterrupted)
		assert.Len(t, guardtest.Of[lock.BackendFailed](seen), 1)
	})
}

func TestRenewalReportsADeadServerImmediately(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		seen := new(guardtest.Events)
		var armed atomic.Bool
		died := make(chan struct{})
		l := f.openWith(f.hooked(4, func(*hookedConn, string) {
			if armed.CompareAndSwap(true, false) {
				f.disconnect()
				close(died)
			}
		}), redislock.WithObserver(seen.Observe))
		acquire(t, l, "key", lock.Options{TTL: lock.DefaultTTL})

		armed.Store(true) // the next command is the renewal
		<-died
		settle()
		assert.Len(t, guardtest.Of[lock.BackendFailed](seen), 1)
	})
}

func TestClosedConnectionDoesNotDelayACleanUp(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		seen := new(guardtest.Events)
		l := f.open(redislock.WithObserver(seen.Observe))
		acquire(t, f.peer(), "key", lock.Options{TTL: longTTL})
		ctx, cancel := context.WithCancel(t.Context())
		startWaiter(ctx, l, lock.Options{})
		require.Len(t, f.queue(), 1)

		f.link.HoldRequests() // the clean-up must be the first command that fails
		cancel()
		settle()
		f.cut()
		f.heal()

		settle()
		assert.Empty(t, f.queue())
		assert.Empty(t, guardtest.Of[lock.BackendFailed](seen))
	})
}

func TestClosedConnectionsDoNotFailTheInspector(t *testing.T) {
	onEachTopology(t, func(t *testing.T, q fakes) {
		l := q.open()
		acquire(t, q.peer(), "key", lock.Options{TTL: longTTL})
		each(t, 4, func(int) { // opens several connections
			_, err := l.Inspect(t.Context(), lock.Query{})
			assert.NoError(t, err)
		})

		settle()
		q.each((*fake).cut)
		page, err := l.Inspect(t.Context(), lock.Query{})
		require.NoError(t, err)
		require.Len(t, page.Keys, 1)

		settle()
		q.each((*fake).cut)
		released, err := l.ForceRelease(t.Context(), page.Keys[0].ID)
		require.NoError(t, err)
		assert.True(t, released)
	})
}

// A windowsConn exposes a socket that always passes the check of go-redis, because go-redis checks
// no idle connection on Windows.
type windowsConn struct{ net.Conn }

func (windowsConn) SyscallConn() (syscall.RawConn, error) { return uncheckedSocket{}, nil }

type uncheckedSocket struct{}

func (uncheckedSocket) Control(func(uintptr)) error    { return nil }
func (uncheckedSocket) Read(func(uintptr) bool) error  { return nil }
func (uncheckedSocket) Write(func(uintptr) bool) error { return nil }

func TestClosedConnectionsDoNotFailASharedResponseOnWindows(t *testing.T) {
	for name, command := range map[string]func(ctx context.Context, link runs.Link, run string) error{
		"Send": func(ctx context.Context, link runs.Link, run string) error {
			return link.Send(ctx, runs.Message{Key: "key", Run: run, Text: "any text"})
		},
		"Append": func(ctx context.Context, link runs.Link, _ string) error {
			return link.Stream("key", "name").Append(ctx, []runs.Entry{{Number: 1, Data: "a"}}, 0, time.Minute)
		},
		"Read": func(ctx context.Context, link runs.Link, _ string) error {
			_, err := link.Stream("key", "name").Read(ctx, 0, time.Millisecond)
			return err
		},
	} {
		runInBubble(t, name, func(t *testing.T, f *fake) {
			l := f.openWith(f.clientWithDialer(4, func(ctx context.Context) (net.Conn, error) {
				conn, err := f.link.Dial(ctx, "tcp", f.addr)
				return windowsConn{conn}, err
			}))

			equal := lock.Options{TTL: longTTL, Work: "work"}
			acquire(t, f.peer(), "key", equal)
			_, err := l.Acquire(t.Context(), "key", equal)
			var leader *lock.SameError
			require.ErrorAs(t, err, &leader)

			f.delay(10 * time.Millisecond)
			each(t, 4, func(int) { // opens several connections
				assert.NoError(t, command(t.Context(), l.Runs(), leader.Run))
			})

			settle()
			f.cut()
			assert.NoError(t, command(t.Context(), l.Runs(), leader.Run))
		})
	}
}

func TestInspectorDoesNotRepeatACommandDuringAnOutage(t *testing.T) {
	runInBubble(t, "the server is silent", func(t *testing.T, f *fake) {
		const readTimeout = 100 * time.Millisecond
		o := f.options()
		o.ReadTimeout = readTimeout
		l := f.openWith(newClient(t, o))
		_, err := l.Inspect(t.Context(), lock.Query{})
		require.NoError(t, err)

		f.silence()
		start := time.Now()
		_, err = l.Inspect(t.Context(), lock.Query{})
		assert.ErrorIs(t, err, lock.ErrUnavailable)
		assert.Less(t, time.Since(start), 2*readTimeout)
	})

	runInBubble(t, "new connections are closed", func(t *testing.T, f *fake) {
		var failing atomic.Bool
		var closed atomic.Int64
		l := f.openWith(f.hooked(4, func(c *hookedConn, _ string) {
			if failing.Load() && !c.used {
				closed.Add(1)
				f.cut()
			}
		}))

		failing.Store(true)
		_, err := l.Inspect(t.Context(), lock.Query{})
		assert.ErrorIs(t, err, lock.ErrUnavailable)
		assert.EqualValues(t, 1, closed.Load())
	})
}
