package redsynclock_test

import (
	"crypto/rand"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/locktest"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

func TestConformance(t *testing.T) { testMasters(t, 1) }

// testMasters runs the conformance suite on n independent servers.
func testMasters(t *testing.T, n int) {
	if testkit.Isolate(t) {
		return
	}
	servers := redistest.StartMasters(t, n)
	guardtest.Conformance(t, func(t *testing.T) locktest.Fixture {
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
			Lose: func(key string) {
				for _, srv := range servers {
					require.NoError(t, srv.Client().Del(t.Context(), prefix+key).Err())
				}
			},
			Break: func() { cutMajority(true) },
			Heal:  func() { cutMajority(false) },
		}
	})
}
