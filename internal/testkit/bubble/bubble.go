// Package bubble runs Redis and HTTP servers inside a [testing/synctest] bubble, on its fake clock.
//
//	bubble.Test(t, func(t *testing.T) {
//		store := bubble.NewStore(t, bubble.Single)
//		link := store.NewLink() // one for each process
//		locks, err := redislock.New(link.Client())
//		require.NoError(t, err)
//		defer locks.Close()
//		…
//		link.Silence()
//	})
//
// A [Store] is one, or three, miniredis servers. A [Link] is the network between one process and
// those servers, and injects the faults. Without a fault, a round trip takes no time. A [Name]
// adds DNS and its faults, and a [Cluster] adds redirects and failed masters.
//
// A bubble has these limits:
//   - The clock stops while a goroutine waits for a mutex or spins. If the goroutine that could end
//     that wait needs the clock, the test hangs.
//   - Timers are never late, so a bubble cannot show a pause or an overloaded process.
//   - miniredis has its own Lua interpreter, and has no ACLs, replicas or restarts. Use package
//     redistest for those.
package bubble

import (
	"runtime"
	"runtime/debug"
	"testing"
	"testing/synctest"
	"time"
)

// Test runs f in a new bubble, like [synctest.Test]. The test fails if a goroutine of the bubble
// still exists a minute after f and its clean-up functions have returned.
//
// Neither t nor its parents may call t.Parallel. go-redis keeps timers in a process-wide sync.Pool.
// The process crashes if such a timer is used outside its bubble, so Test empties the pools before and after f.
func Test(t *testing.T, f func(t *testing.T)) {
	t.Helper()
	t.Setenv("REQLOCK_BUBBLE", t.Name()) // panics in a parallel test
	// miniredis allocates a Lua interpreter for each script, and a test has a small heap.
	defer debug.SetGCPercent(debug.SetGCPercent(800))
	emptyPools()
	defer emptyPools()

	synctest.Test(t, func(t *testing.T) {
		// The clock stops when the test ends, and some goroutines of go-redis sleep after Close.
		t.Cleanup(func() { time.Sleep(time.Minute) })
		f(t)
	})
}

// emptyPools empties every sync.Pool, which takes two collections.
func emptyPools() {
	// runtime.GC spins until the other processors have swept, which takes long on a busy machine.
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	runtime.GC()
	runtime.GC()
}

// inBubble reports whether the calling goroutine uses a fake clock, which starts in the year 2000.
func inBubble() bool { return time.Now().Year() < 2020 }
