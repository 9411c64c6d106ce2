//go:build !premerge

package main

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/releasetest"
)

// TestDataOfOlderReleasesOpens lets a current pod read the data of each release that added a format.
func TestDataOfOlderReleasesOpens(t *testing.T) {
	for _, release := range releasetest.All {
		if release != releasetest.Previous {
			testUpgradeFrom(t, release)
		}
	}
}

// The sessions of the release that introduced slots have fewer fields.
func TestPoolOpensWithTheSessionOfItsFirstRelease(t *testing.T) {
	current, err := os.Executable()
	require.NoError(t, err)
	old, _ := buildPod(t, releasetest.Get("0.3.0"))
	s := startService(t, "slots", old, current)

	s.granted(t, sendCall(t, s.first, "a1"))
	s.links[0].BlackHole(true) // as if the old pod had been killed

	b1, c1 := s.granted(t, sendCall(t, s.second, "b1")), s.granted(t, sendCall(t, s.second, "c1"))
	d1 := s.queue(t, s.second, "d1") // The old pod's slot counts until its session expires.
	end(t, b1)
	end(t, s.granted(t, d1), c1)
}
