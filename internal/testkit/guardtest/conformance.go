package guardtest

import (
	"path"
	"strings"
	"testing"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/middleware/locktest"
)

// Conformance is [locktest.Run] with the cases in parallel. The fixtures must
// not share keys. One case counts goroutines, so the suite runs in a process of
// its own, and that case runs before the others. So does the case that saturates
// the CPU, because it would delay the renewals of the other cases.
func Conformance(t *testing.T, open func(*testing.T) locktest.Fixture) {
	if testkit.Isolate(t) {
		return
	}
	locktest.Run(t, func(sub *testing.T) locktest.Fixture {
		if sub != t && path.Base(sub.Name()) != "no_goroutine_leaks" && !HoldsManyKeys(sub) {
			sub.Parallel()
		}
		return open(sub)
	})
}

// BreaksBackend reports whether t is a case of locktest that calls Break.
func BreaksBackend(t *testing.T) bool { return strings.Contains(path.Base(t.Name()), "outage") }

// HoldsManyKeys reports whether t is the case of locktest that holds thousands of keys.
func HoldsManyKeys(t *testing.T) bool {
	return strings.HasPrefix(path.Base(t.Name()), "thousands_of_keys")
}
