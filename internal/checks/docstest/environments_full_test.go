//go:build full

package docstest_test

import (
	"testing"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/zktest"
	"github.com/reqlock/reqlock/middleware/zklock"
)

func TestRootSeparatesEnvironmentsOnZklock(t *testing.T) {
	servers := []string{zktest.Start(t).Addr()}
	timeout := zklock.WithTimeout(testkit.LongTimeout) // The first lock under a new root is slow.
	production, err := zklock.New(servers, timeout)
	closeAfterTest(t, production, err)
	staging, err := zklock.New(servers, timeout, zklock.WithRoot("/shop-staging"))
	closeAfterTest(t, staging, err)

	assertSeparateLocks(t, staging, production)
}
