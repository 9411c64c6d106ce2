package redsynclock_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

func TestRefusedAttemptTakesOneRoundTrip(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const roundTrip = 10 * time.Millisecond
		store := bubble.NewStore(t, bubble.Single)
		require.NoError(t, store.Servers[0].Set(prefix+"key", "another process"))
		l, link := connect(t, store)
		link.Delay(0, roundTrip)

		start := time.Now()
		require.ErrorIs(t, lockOnce(t, l, "key"), lock.ErrBusy)
		assert.Equal(t, roundTrip, time.Since(start))
	})
}

func TestRefusedAttemptSendsNoUnlockAfterReservingTheKey(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		require.NoError(t, store.Servers[0].Set(prefix+"key", "another process"))
		l, _ := connect(t, store)

		var reservations, unlocks atomic.Int64
		store.Servers[0].Server().SetPreHook(func(_ *server.Peer, command string, args ...string) bool {
			switch {
			case command == "SET" && strings.HasSuffix(args[1], " another process"): // from confirm.lua
				reservations.Add(1)
			case strings.HasPrefix(command, "EVAL") && args[1] == "1" && args[2] == prefix+"key": // a script with only the mutex
				unlocks.Add(1)
			}
			return false
		})

		_, err := l.Acquire(t.Context(), "key", lock.Options{Wait: 5 * time.Second})
		require.ErrorIs(t, err, lock.ErrBusy)
		require.Positive(t, reservations.Load())
		assert.Zero(t, unlocks.Load())
	})
}

func TestRefusedAttemptUnlocksAMinorityOfAQuorum(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Quorum)
		for _, srv := range store.Servers[:2] {
			require.NoError(t, srv.Set(prefix+"key", "another process"))
		}
		l, link := connect(t, store)
		link.To(0, 1).Delay(0, time.Millisecond) // the refusals arrive last

		require.ErrorIs(t, lockOnce(t, l, "key"), lock.ErrBusy)
		assert.Equal(t, []bool{true, true, false}, holders(store, "key"))
	})
}

// A Cluster client repeats single commands of a pipeline, so the SET can succeed after the script has run.
func TestRefusedAttemptUnlocksIfItsSetSucceeded(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		l, _ := connect(t, store)
		store.Servers[0].Server().SetPreHook(func(peer *server.Peer, command string, args ...string) bool {
			confirms := command == "EVALSHA" && args[1] == "3" // the number of keys
			if confirms {
				peer.WriteInt(0)
			}
			return confirms
		})

		require.ErrorIs(t, lockOnce(t, l, "key"), lock.ErrBusy)
		assert.Equal(t, []bool{false}, holders(store, "key"))
	})
}

// After a lost reply, the repeated SET fails although the attempt has the key. Only the script could show that.
func TestAttemptUnlocksIfItsScriptFails(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		l, link := connect(t, store)
		link.HoldReplies()
		result := lockInBackground(t, l, "key")
		require.Equal(t, []bool{true}, holders(store, "key"))

		refuse(store, "TIME", "ERR") // only confirm.lua reads the time
		link.Cut()
		link.Delay(time.Millisecond, 0) // keeps the clean-up in the background from arriving before the check
		link.Resume()

		require.ErrorIs(t, <-result, lock.ErrUnavailable)
		assert.Equal(t, []bool{false}, holders(store, "key"))
	})
}

func TestJobWithTheContextOfARefusedAttemptReleasesItsKey(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		require.NoError(t, store.Servers[0].Set(prefix+"key", "another process"))
		recovered := make(chan context.Context, 1)
		l, _ := connect(t, store, redsynclock.WithObserver(func(ctx context.Context, e lock.Event) {
			if _, ok := e.(lock.BackendRecovered); ok {
				recovered <- context.WithoutCancel(ctx)
			}
		}))

		// The probe succeeds, and a failed read needs no clean-up, so only the next attempt ends this outage.
		accept := refuse(store, "GET", "ERR")
		_, err := l.Interrupt(t.Context(), "key")
		require.ErrorIs(t, err, lock.ErrUnavailable)
		accept()
		time.Sleep(2 * time.Second)
		require.Empty(t, recovered)

		// The observer's context contains the attempt only if the TTL is short: see contextForRedsync.
		_, err = l.Acquire(t.Context(), "key", lock.Options{TTL: 500 * time.Millisecond})
		require.ErrorIs(t, err, lock.ErrBusy)
		require.Len(t, recovered, 1)

		assert.NoError(t, lock.Do(<-recovered, l, "job", lock.Options{}, func(context.Context) error { return nil }))
		assert.Equal(t, []bool{false}, holders(store, "job"))
	})
}
