//go:build full && !premerge

package httplock_test

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

// With Sentinel, the outage ends when a new master is elected.
func TestFailoverUnderLoad(t *testing.T) {
	t.Parallel()
	sentinel := redistest.StartSentinel(t)
	s := serve(t, sentinel.Client())
	began := time.Now()
	l := s.load(200, 50)
	requireServed(t, l, began.Add(500*time.Millisecond))

	master := sentinel.Master()
	master.Kill()
	began = time.Now()
	sentinel.AwaitMaster(master)
	requireServed(t, l, time.Now().Add(outageTTL+time.Second))

	all := l.between(began, time.Now())
	for _, a := range all {
		require.Contains(t, []int{http.StatusOK, http.StatusServiceUnavailable}, a.status, a.body)
		require.Less(t, a.withoutLag, 3*time.Second)
	}
}
