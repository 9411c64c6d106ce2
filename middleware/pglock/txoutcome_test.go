package pglock_test

import (
	"net/http"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware"
)

func TestRejectionAfterARolledBackSaveIsRecorded(t *testing.T) {
	pod := newTxPod(t, pgtest.Database(t))
	rounds := map[string]func(*testing.T, *http.Request, pgx.Tx){
		"Save fails": func(t *testing.T, r *http.Request, tx pgx.Tx) {
			// The row has changed since the snapshot, so Save gets a serialization failure.
			execSQL(t, pod.pool, "UPDATE reqlock_records SET expires_at = expires_at WHERE state = 'claimed'")
			require.ErrorContains(t, saveReceipt(r, tx), "40001")
		},
		"the commit fails": func(t *testing.T, r *http.Request, tx pgx.Tx) {
			require.NoError(t, saveReceipt(r, tx))
			require.NoError(t, tx.Rollback(t.Context()))
		},
	}
	for name, firstRound := range rounds {
		t.Run(name, func(t *testing.T) {
			pod.serve(t, "a", func(w http.ResponseWriter, r *http.Request) {
				firstRound(t, r, pod.charge(t, pgx.Serializable))
				w.WriteHeader(http.StatusPaymentRequired)
			})
			require.Equal(t, http.StatusPaymentRequired, pod.pay(t, "a").Code)
			pod.requireCharges(t, 0)
		})
	}
}

func TestSuccessWithoutSaveIsReported(t *testing.T) {
	pod := newTxPod(t, pgtest.Database(t))
	var seen guardtest.Events
	observed := middleware.WithObserver(seen.Observe)
	pod.serve(t, "rejected", http.NotFound, observed)
	pod.serve(t, "saved", func(w http.ResponseWriter, r *http.Request) {
		tx := pod.charge(t, pgx.ReadCommitted)
		require.NoError(t, saveReceipt(r, tx))
		require.NoError(t, tx.Commit(t.Context()))
		receipt.Send(w)
	}, observed)
	require.Empty(t, seen.Problems())

	pod.serve(t, "forgotten", func(w http.ResponseWriter, _ *http.Request) { receipt.Send(w) }, observed)
	require.Equal(t, "replay/not_saved", seen.Problems())
	requireReplay(t, pod.pay(t, "forgotten"))
}
