package recordstest_test

import (
	"testing"

	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/recordstest"
)

// Run needs a *testing.T, so call this function from a test, with a function that opens your store.
func ExampleRun() {
	_ = func(t *testing.T, openStore func() (store records.Store, closeStore func())) {
		recordstest.Run(t, func(t *testing.T) records.Store {
			store, closeStore := openStore()
			t.Cleanup(closeStore)
			return store
		})
	}
}
