package guardtest

import (
	"path"
	"strings"
	"testing"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/middleware/lock"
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

// ConformanceInBubbles is [locktest.Run] on a fake clock. It runs each call of open, together with
// its case, through inBubble, which is [testing/synctest.Test] or a function that calls it. The test
// must not be parallel, because one case counts the goroutines of the process.
//
// The backend must reply without a delay if concurrent calls of Release wait for a mutex, because
// such a wait stops the clock.
func ConformanceInBubbles(t *testing.T, inBubble func(*testing.T, func(*testing.T)), open func(*testing.T) locktest.Fixture) {
	locktest.Run(t, func(sub *testing.T) (f locktest.Fixture) {
		if sub != t {
			return open(sub)
		}
		inBubble(t, func(t *testing.T) { f = open(t) })
		f.Locker = caseRunner{f.Locker, inBubble}
		return f
	})
}

// A caseRunner has the optional method that locktest.Run looks for in its first Fixture.
type caseRunner struct {
	lock.Locker
	inBubble func(*testing.T, func(*testing.T))
}

func (r caseRunner) RunConformanceCase(t *testing.T, run func(*testing.T)) { r.inBubble(t, run) }

// BreaksBackend reports whether t is a case of locktest that calls Break.
func BreaksBackend(t *testing.T) bool { return strings.Contains(path.Base(t.Name()), "outage") }

// HoldsManyKeys reports whether t is the case of locktest that holds thousands of keys.
func HoldsManyKeys(t *testing.T) bool {
	return strings.HasPrefix(path.Base(t.Name()), "thousands_of_keys")
}
