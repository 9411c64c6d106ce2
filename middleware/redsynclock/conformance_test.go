package redsynclock_test

import (
	"crypto/rand"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/locktest"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// manyScripts are the cases for which the Lua interpreter of miniredis is too slow. The tests of
// lockcore run them, and the full tier runs them on real servers.
var manyScripts = []string{
	"holders of a key never overlap",
	"holders in two processes never overlap",
	"thousands of keys can be held concurrently",
	"a full queue returns ErrQueueFull immediately",
	"a cancelled call never leaves the key held",
	"a cancellation during a hand-off does not block the next waiter",
	"fences increase",
	"fences increase across processes",
}

func TestConformance(t *testing.T) {
	guardtest.ConformanceInBubbles(t, bubble.Test, func(t *testing.T) locktest.Fixture {
		store := bubble.NewStore(t, bubble.Single)
		link := store.NewLink()
		return locktest.Fixture{
			Locker:    open(t, link.Clients()),
			Peer:      open(t, store.NewLink().Clients()),
			LocalWork: true,
			Lose:      func(key string) { store.Servers[0].Del(prefix + key) },
			Break:     link.Silence,
			Heal:      link.Resume,
		}
	}, manyScripts...)
}

func TestProtocol(t *testing.T) {
	t.Parallel()
	guardtest.Protocol(t, onMasters(t, 1))
}

// onMasters starts n independent servers, and returns the function that opens a Fixture on them.
func onMasters(t *testing.T, n int) func(*testing.T) locktest.Fixture {
	servers := redistest.StartMasters(t, n)
	return func(t *testing.T) locktest.Fixture {
		var direct, proxied []string
		var proxies []*redistest.Proxy
		for _, srv := range servers {
			proxy := redistest.NewProxy(t, srv.Addr())
			direct, proxied, proxies = append(direct, srv.Addr()), append(proxied, proxy.Addr()), append(proxies, proxy)
		}

		cutMajority := func(on bool) {
			for _, proxy := range proxies[:n/2+1] {
				proxy.BlackHole(on)
			}
		}

		prefix := rand.Text()
		return locktest.Fixture{
			Locker:    open(t, dial(t, proxied...), redsynclock.WithPrefix(prefix)),
			Peer:      open(t, dial(t, direct...), redsynclock.WithPrefix(prefix)),
			LocalWork: true,
			MinTTL:    1500 * time.Millisecond,
			Lose: func(key string) {
				for _, srv := range servers {
					require.NoError(t, srv.Client().Del(t.Context(), prefix+key).Err())
				}
			},
			Break: func() { cutMajority(true) },
			Heal:  func() { cutMajority(false) },
		}
	}
}
