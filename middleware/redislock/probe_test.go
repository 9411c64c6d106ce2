package redislock_test

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// takeProbes is like [fake.takeCalls], but returns only probes.
func (f *fake) takeProbes() redistest.Calls {
	const hash = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db" // of "return 1"
	return slices.DeleteFunc(f.takeScripts(), func(c redistest.Call) bool { return c.Args[1] != "return 1" && c.Args[1] != hash })
}

// openBreaker makes a call on a pool without a connection. Dials must fail.
func openBreaker(t *testing.T, l *redislock.Locker) {
	t.Helper()
	_, err := l.Records().Get(t.Context(), record)
	require.ErrorIs(t, err, lock.ErrUnavailable)
}

func TestProbeBorrowsAConnectionOnlyWhileTheBreakerIsOpen(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		seen := new(guardtest.Events)
		l := f.open(redislock.WithObserver(seen.Observe))

		f.link.ExhaustDescriptors()
		openBreaker(t, l)
		settle()
		require.NotEmpty(t, f.takeProbes())

		// Probes continue until a call ends the outage. They must neither start another outage, nor
		// take a connection from a call.
		for range 5 {
			time.Sleep(3 * time.Second)
			require.True(t, tryFree(t, l))
		}
		assert.Empty(t, f.takeProbes())
		assert.Len(t, guardtest.Of[lock.BackendFailed](seen), 1)
	})
}

// A server that refuses dials is going away, so a guard must stay with its fallback.
func TestProbeBorrowsNoConnectionAfterARefusedDial(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open()

		f.link.Refuse()
		openBreaker(t, l)
		time.Sleep(time.Second)
		requireFailNow(t, lockCalls(t, l))
	})
}

// A timeout would discard the idle connections, which no dial can replace.
func TestProbeOnABorrowedConnectionOutlastsAShortStall(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open()
		lease := acquire(t, l, "running", lock.Options{})

		f.link.ExhaustDescriptors()
		f.link.Delay(latency, 400*time.Millisecond)
		openBreaker(t, l)
		time.Sleep(time.Second)
		f.delay(2 * latency)

		requireAlive(t, lease, 2*lock.DefaultTTL)
		release(t, lease)
	})
}

// Behind redsynclock, only the pools of the stores are in use.
func TestProbeBorrowsFromAStoreIfTheOtherConnectionsHaveExpired(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		o := f.options()
		o.ConnMaxIdleTime = time.Minute
		l := f.openWith(newClient(t, o))
		get := func() (*records.Record, error) { return l.Records().Get(t.Context(), record) }
		time.Sleep(2 * time.Minute)
		_, err := get()
		require.NoError(t, err)

		f.link.ExhaustDescriptors()
		requireAcquireFails(t, l, "key", lock.Options{})
		time.Sleep(time.Second)
		_, err = get()
		assert.NoError(t, err)
	})
}
