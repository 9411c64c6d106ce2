package replay_test

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

func markingUnknown(status int) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		replay.MarkUnknown(r.Context())
		w.WriteHeader(status)
	}
}

func TestMarkUnknownRejectsRetriesUntilARepair(t *testing.T) {
	for _, status := range []int{http.StatusAccepted, http.StatusServiceUnavailable} {
		s := newRepairSite(t, memlock.New(), "order")
		require.Equal(t, status, s.post("ann", "k", markingUnknown(status)).Code)
		require.Contains(t, s.post("ann", "k", runAgain).Body.String(), middleware.OutcomeUnknown)

		key, operationID := s.logged("k")
		require.NoError(t, s.recorder.AllowRetry(t.Context(), s.locks, key, operationID))
		require.Equal(t, http.StatusNotFound, s.post("ann", "k", http.NotFound).Code)
	}
}

func TestMarkUnknownHasNoEffectIfRepeatsAreSafe(t *testing.T) {
	for status, runs := range map[int]int{http.StatusAccepted: 1, http.StatusServiceUnavailable: 2} {
		s := serve(t, setup{handler: markingUnknown(status), opts: []replay.Option{replay.WithRepeatable()}})
		s.get(key("k"))
		require.Equal(t, status, s.get(key("k")).StatusCode)
		s.requireRuns(runs)
		require.Empty(t, s.seen.Problems())
	}
}

func TestMarkUnknownAppliesToOuterGuards(t *testing.T) {
	outer := httplock.New(memlock.New(), keyfuncs.Const("outer"), middleware.WithReplay(replay.New(nil, time.Minute)))
	s := serve(t, setup{handler: markingUnknown(http.StatusAccepted), outside: outer})
	s.get(key("k"))
	requireDenied(t, s.get(key("k")), http.StatusConflict, middleware.OutcomeUnknown, true)
}

func TestMarkUnknownWithoutARecordWarns(t *testing.T) {
	s := serve(t, setup{handler: markingUnknown(http.StatusServiceUnavailable)})
	s.get()
	require.Equal(t, "replay/unknown_not_recorded", s.seen.Problems())
}

func TestUnkeyedRequestHasNoOperationID(t *testing.T) {
	s := serve(t, setup{opts: []replay.Option{replay.WithUnkeyed(time.Minute)}, handler: func(w http.ResponseWriter, r *http.Request) {
		_, ok := replay.OperationID(r.Context())
		fmt.Fprint(w, ok)
	}})

	require.Equal(t, "false", s.get().Text)
}
