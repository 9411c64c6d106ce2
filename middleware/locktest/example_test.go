package locktest_test

import (
	"testing"

	"github.com/reqlock/reqlock/middleware/locktest"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// Run needs a *testing.T, so use this function as the body of a test.
func ExampleRun() {
	_ = func(t *testing.T) {
		// For a Locker with a backend, also set Peer, Lose, Break and Heal.
		locktest.Run(t, func(t *testing.T) locktest.Fixture {
			return locktest.Fixture{Locker: memlock.New()}
		})
	}
}
