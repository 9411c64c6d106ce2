package ginlock

import "testing"

// ForgetGin simulates a version of gin with other private fields, until the test ends. The test
// must not be parallel.
func ForgetGin(t *testing.T) {
	before := knownGin
	knownGin = false
	t.Cleanup(func() { knownGin = before })
}
