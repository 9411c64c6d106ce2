package guardtest

import (
	"context"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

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
		return WithMinTTL(open(sub))
	})
}

// protocolCases are the cases of locktest that use each command of a lockcore.Backend, and need
// little time.
var protocolCases = []string{
	"keys that differ in any byte are separate locks",
	"one of many concurrent calls without Wait in two processes succeeds",
	"Release cancels the context and frees the key",
	"fences increase across processes",
	"fences increase after a lost lease",
	"the context of a lost lease is cancelled",
	"Release returns ErrExpired for an expired lease",
	"Release returns ErrStolen if the key has another holder",
	"the context of a stolen lease is cancelled",
	"Interrupt reaches another process",
	"Interrupt of a free key does nothing",
	"an outage returns ErrUnavailable",
	"a failed Release is repeated after the outage",
}

// Protocol runs the part of [Conformance] that a Locker on lockcore needs against a real server in
// the default tier. The other cases check lockcore itself, and run in bubbles.
func Protocol(t *testing.T, open func(*testing.T) locktest.Fixture) {
	ran := 0
	runCases(t, open(t), open, func(t *testing.T, name string, run func(*testing.T)) {
		if slices.Contains(protocolCases, name) {
			ran++
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				run(t)
			})
		}
	})
	require.Len(t, protocolCases, ran, "a case was renamed, or the Fixture is incomplete")
}

// ConformanceInBubbles is [locktest.Run] on a fake clock. It runs each call of open, together with
// its case, through inBubble, which is [testing/synctest.Test] or a function that calls it. The test
// must not be parallel, because one case counts the goroutines of the process. except names the
// cases to omit.
//
// The backend must reply without a delay if concurrent calls of Release wait for a mutex, because
// such a wait stops the clock.
func ConformanceInBubbles(t *testing.T, inBubble func(*testing.T, func(*testing.T)), open func(*testing.T) locktest.Fixture, except ...string) {
	var first locktest.Fixture
	inBubble(t, func(t *testing.T) { first = open(t) })
	runCases(t, first, open, func(t *testing.T, name string, run func(*testing.T)) {
		if !slices.Contains(except, name) {
			t.Run(name, func(t *testing.T) { inBubble(t, run) })
		}
	})
}

// A caseFunc runs or omits the named case.
type caseFunc func(t *testing.T, name string, run func(*testing.T))

// runCases passes each case that applies to the first Fixture to runCase.
func runCases(t *testing.T, first locktest.Fixture, open func(*testing.T) locktest.Fixture, runCase caseFunc) {
	first.Locker = caseRunner{first.Locker, runCase}
	locktest.Run(t, func(sub *testing.T) locktest.Fixture {
		if sub == t {
			return first
		}
		return WithMinTTL(open(sub))
	})
}

// A caseRunner has the optional method that locktest.Run looks for in its first Fixture.
type caseRunner struct {
	lock.Locker
	runCase caseFunc
}

func (r caseRunner) RunConformanceCase(t *testing.T, name string, run func(*testing.T)) {
	r.runCase(t, name, run)
}

// WithMinTTL makes the Lockers of f extend each shorter TTL to f.MinTTL. On a busy machine, a real
// server can reply too late for the suite's own TTL.
func WithMinTTL(f locktest.Fixture) locktest.Fixture {
	if f.MinTTL == 0 {
		return f
	}
	f.Locker = &minTTLLocker{f.Locker, f.MinTTL}
	if f.Peer != nil {
		f.Peer = &minTTLLocker{f.Peer, f.MinTTL}
	}
	return f
}

type minTTLLocker struct {
	lock.Locker
	minTTL time.Duration
}

func (l *minTTLLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	if o.TTL >= lock.MinTTL {
		o.TTL = max(o.TTL, l.minTTL)
	}
	return l.Locker.Acquire(ctx, key, o)
}

// BreaksBackend reports whether t is a case of locktest that calls Break.
func BreaksBackend(t *testing.T) bool { return strings.Contains(path.Base(t.Name()), "outage") }

// HoldsManyKeys reports whether t is the case of locktest that holds thousands of keys.
func HoldsManyKeys(t *testing.T) bool {
	return strings.HasPrefix(path.Base(t.Name()), "thousands_of_keys")
}
