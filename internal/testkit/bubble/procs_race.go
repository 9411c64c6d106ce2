//go:build race && !go1.27

package bubble

// maxProcs is GOMAXPROCS during a test.
//
// In Go 1.26, all timers of a bubble share one context of the race detector. A timer that is already
// due fires on the processor of its caller. If two processors do that concurrently, they corrupt the
// context, and the process crashes. The detector still finds data races on one processor.
const maxProcs = 1
