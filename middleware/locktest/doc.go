// Package locktest checks that a [lock.Locker] follows the contract of package lock. It is for
// authors of a Locker, and applications do not need it.
//
// Call [Run] from a test of the implementation:
//
//	locktest.Run(t, func(t *testing.T) locktest.Fixture {
//		return locktest.Fixture{Locker: memlock.New()}
//	})
//
// Each case is a subtest that is named after the rule that it checks. If the Locker has no
// other processes, cannot lose a lease or has no backend, leave those fields of the [Fixture]
// empty. Run then omits the cases that need them.
//
// In those names, an interrupting call is an Acquire with Options.Interrupt. The cases that call
// Fixture.Break have "outage" in their names.
//
// Run the test with -race, because some cases deliberately share unsynchronized variables
// between the holders of a key. A Locker must order memory like a mutex: everything that a
// holder does before Release happens before the next Acquire of that key returns.
//
// # Timing
//
// The suite waits for observable states instead of sleeping. To detect that n callers are
// waiting, it repeats an Acquire with MaxQueue n until the result is ErrQueueFull. That probe
// can briefly join the queue, so the other callers use a larger MaxQueue. To detect that a
// caller with Work is waiting, the suite repeats an Acquire with the same Work until the result
// is a SameError.
//
// Time limits include a margin, and grow by the time in which the test process could not run. To
// check that something does not happen, a case watches for one or several TTLs.
package locktest
