package redsynclock_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/middleware/lock"
)

func TestLateAcquireOfAMinority(t *testing.T) {
	for name, released := range map[string]bool{"keeps a held key": false, "leaves no released key": true} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				store := bubble.NewStore(t, bubble.Quorum)
				l, link := connect(t, store)

				link.To(0).SilenceOpen()
				lease := hold(t, l, "key")
				if released {
					require.NoError(t, lease.Release(t.Context()))
				}

				link.Resume()
				time.Sleep(time.Second)
				assert.Equal(t, []bool{!released, !released, !released}, holders(store, "key"))
			})
		})
	}
}

func TestQuorumWorksWhileOneServerHangs(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Quorum)
		l, link := connect(t, store)
		peer, peerLink := connect(t, store)
		lease, err := l.Acquire(t.Context(), "key", lock.Options{})
		require.NoError(t, err)
		require.Zero(t, lease.Fence())

		link.To(0).Silence()
		peerLink.To(0).Silence()
		_, err = peer.Acquire(t.Context(), "key", lock.Options{Wait: lock.DefaultTTL + time.Second})
		require.ErrorIs(t, err, lock.ErrBusy)
		held, err := peer.Interrupt(t.Context(), "key")
		require.True(t, held, err)
		time.Sleep(lock.DefaultTTL / 2)
		require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrInterrupted)
		require.NoError(t, lease.Release(t.Context()))
		require.NoError(t, lockOnce(t, peer, "key"))

		require.NoError(t, store.Servers[1].Set(prefix+"key", "other"))
		require.ErrorIs(t, lockOnce(t, peer, "key"), lock.ErrBusy, "a split vote is contention")
		require.Equal(t, []bool{false, true, false}, holders(store, "key"))
	})
}

func TestHangingServerDoesNotUseUpATTLBelowTheTimeout(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		l, link := connect(t, bubble.NewStore(t, bubble.Quorum))
		link.To(0).Silence()

		start := time.Now()
		lease, err := l.Acquire(t.Context(), "key", lock.Options{TTL: 500 * time.Millisecond})
		require.NoError(t, err)
		assert.Equal(t, 400*time.Millisecond, time.Since(start))
		assert.NoError(t, lease.Release(t.Context()))
	})
}

func TestQuorumWithoutAMajorityIsUnavailable(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Quorum)
		l, link := connect(t, store)
		require.NoError(t, store.Servers[2].Set(prefix+"key", "other"))
		link.To(0, 1).Silence()
		_, err := l.Interrupt(t.Context(), "key")
		require.ErrorIs(t, err, lock.ErrUnavailable)
		require.ErrorIs(t, lockOnce(t, l, "key"), lock.ErrUnavailable, "one vote does not show contention")

		time.Sleep(time.Second)
		link.To(2).Delay(0, 100*time.Millisecond)
		start := time.Now()
		require.ErrorIs(t, lockOnce(t, l, "other"), lock.ErrUnavailable)
		assert.Zero(t, time.Since(start), "the circuit breaker is open")
	})
}

func TestQuorumRenewsOnSlowServers(t *testing.T) {
	const slow = 400 * time.Millisecond // a round trip takes longer than the timeout
	for name, c := range map[string]struct {
		fault func(*bubble.Link)
		want  []bool
	}{
		"of the minority": {func(link *bubble.Link) { link.To(1).Delay(slow, slow) }, []bool{true, true, true}},
		"of the majority": {func(link *bubble.Link) {
			link.To(0).Silence()
			link.To(1).Delay(slow, slow)
		}, []bool{false, true, true}},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				store := bubble.NewStore(t, bubble.Quorum)
				l, link := connect(t, store)
				lease, err := l.Acquire(t.Context(), "key", lock.Options{})
				require.NoError(t, err)

				c.fault(link)
				time.Sleep(3 * lock.DefaultTTL)
				assert.NoError(t, context.Cause(lease.Context()))
				assert.Equal(t, c.want, holders(store, "key"))
			})
		})
	}
}

func TestMajorityDecidesWhetherALeaseIsLost(t *testing.T) {
	const kept, deleted = "kept", "deleted"
	for name, c := range map[string]struct {
		tokens [3]string
		want   error
	}{
		"a minority is stolen":  {[3]string{"other", kept, kept}, nil},
		"a majority is deleted": {[3]string{kept, deleted, deleted}, lock.ErrExpired},
		"a majority is stolen":  {[3]string{kept, "other", "other"}, lock.ErrStolen},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				store := bubble.NewStore(t, bubble.Quorum)
				l, _ := connect(t, store)

				for key, pause := range map[string]time.Duration{"released": 0, "renewed": longTTL / 2} {
					lease := hold(t, l, key)
					for i, token := range c.tokens {
						if token == deleted {
							store.Servers[i].Del(prefix + key)
						} else if token != kept {
							require.NoError(t, store.Servers[i].Set(prefix+key, token))
						}
					}

					if pause > 0 {
						time.Sleep(pause)
						assert.Equal(t, c.want, context.Cause(lease.Context()))
					}
					assert.Equal(t, c.want, lease.Release(t.Context()), key)
				}
			})
		})
	}
}
