//go:build full

package zklock_test

import (
	"path"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/zktest"
	"github.com/reqlock/reqlock/middleware/locktest"
	"github.com/reqlock/reqlock/middleware/zklock"
)

func TestConformance(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}
	srv := zktest.Start(t)
	// A cold JVM interprets its code, and the first case is a burst.
	warmUp := newSite(t, srv).direct()
	for range 300 {
		ready(t, warmUp)
	}
	guardtest.Conformance(t, func(t *testing.T) locktest.Fixture {
		s, timeout := newSite(t, srv), shortSession
		if path.Base(t.Name()) == "thousands_of_keys" {
			timeout = patience // the case saturates the CPU, so it asks for a long TTL
		}
		callTimeout := longTimeout
		if strings.Contains(t.Name(), "backend") && strings.Contains(t.Name(), "away") {
			callTimeout = defaultTimeout // these cases expect an error within a second
		}
		return locktest.Fixture{
			Locker:    s.proxied(callTimeout, zklock.WithSessionTimeout(timeout)),
			Peer:      s.direct(zklock.WithSessionTimeout(timeout)),
			LocalWork: true,
			MinTTL:    timeout / 2,
			Lose: func(key string) {
				for _, name := range s.children("/locks/" + key) {
					require.NoError(t, s.admin.Delete(path.Join(s.root, "locks", key, name), -1))
				}
			},
			Break: func() { s.proxy.BlackHole(true) },
			Heal:  func() { s.proxy.BlackHole(false) },
		}
	})
}
