package locktest

import (
	"testing"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

// A Fixture connects the suite to one implementation. Only Locker is required.
type Fixture struct {
	// Locker is the implementation under test.
	Locker lock.Locker

	// Peer is a second Locker on the same backend, which represents another process. Leave it
	// nil if processes do not share locks.
	Peer lock.Locker

	// LocalWork declares that the Locker compares Options.Work only within one process, for
	// example because no single server has the whole queue. A caller of Peer with the same Work
	// then waits like any other caller. Options.Interrupt must still reach other processes.
	LocalWork bool

	// Lose deletes the key's lock in the backend without notifying the holder, as a failover or
	// an expiry does. Later fences must still be greater than earlier ones. Leave Lose nil if
	// leases cannot be lost.
	Lose func(key string)

	// Break makes the backend unreachable for Locker, and optionally for Peer, until Heal is
	// called. A Break that silently drops traffic finds more bugs than one that refuses
	// connections. Heal must be safe to call repeatedly. Leave both nil if there is no backend.
	Break, Heal func()

	// MinTTL is the shortest TTL that the Locker offers, if it extends or replaces
	// Options.TTL. Cases that wait for a renewal or an expiry take longer
	// accordingly. It should not exceed three seconds.
	MinTTL time.Duration
}

// Run runs each applicable case as a subtest, and calls open for a new Fixture each time. It
// first calls open with t itself, to select the cases. open must use t.Cleanup to close what it
// creates.
func Run(t *testing.T, open func(t *testing.T) Fixture) {
	f := open(t)
	switch {
	case f.Locker == nil:
		t.Fatal("locktest: the Fixture has no Locker")
	case (f.Break == nil) != (f.Heal == nil):
		t.Fatal("locktest: a Fixture must have both Break and Heal, or neither")
	}

	runCase := func(t *testing.T, name string, run func(*testing.T)) { t.Run(name, run) }
	if runner, ok := f.Locker.(caseRunner); ok {
		runCase = runner.RunConformanceCase
	}
	for _, c := range cases {
		if c.applies == nil || c.applies(f) {
			runCase(t, c.name, func(t *testing.T) { c.run(t, open(t)) })
		}
	}
}

// If the Locker of the first Fixture is a caseRunner, it replaces t.Run. In this way, the tests of
// this module select cases and give each case a testing/synctest bubble, which cannot have subtests.
type caseRunner interface {
	RunConformanceCase(t *testing.T, name string, run func(*testing.T))
}

// lockers returns Locker, and Peer if there is one.
func (f Fixture) lockers() []lock.Locker {
	if f.Peer == nil {
		return []lock.Locker{f.Locker}
	}
	return []lock.Locker{f.Locker, f.Peer}
}

// shortTTL returns the effective TTL of a lease that requests the constant shortTTL.
func (f Fixture) shortTTL() time.Duration { return max(shortTTL, f.MinTTL) }
