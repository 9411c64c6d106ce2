//go:build soak

package simulation_test

import (
	"flag"
	"math/rand/v2"
	"testing"
	"time"
)

var soakTime = flag.Duration("soak", 5*time.Minute, "time for which new seeds are simulated")

func TestPromisesHoldForNewSeeds(t *testing.T) {
	for start := time.Now(); time.Since(start) < *soakTime && !t.Failed(); {
		simulateBackends(t, 1+rand.Uint64N(1e9))
	}
}
