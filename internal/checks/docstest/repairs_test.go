package docstest_test

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/replay"
)

// repairer is the code of "Repairs" in docs/reference/retries.md.
type repairer struct {
	locks      lock.Locker           // the Locker that you passed to preset.Payments
	config     preset.PaymentsConfig // the config that you passed to it
	db         *pgxpool.Pool
	wasCharged func(ctx context.Context, operation string) (bool, error) // asks the provider
}

func (r *repairer) repair(ctx context.Context, order, operation string) error {
	// With a shorter time than the preset's, the repaired record would expire too early.
	recorder, err := replay.For(cmp.Or(r.config.Store, r.locks), cmp.Or(r.config.Keep, 24*time.Hour))
	if err != nil {
		return err
	}

	key := keyfuncs.Key("order", order) // the key that config.Resource returns
	state, err := recorder.State(ctx, r.locks, key, operation)
	if err != nil {
		return err
	}
	if state != records.OutcomeUnknown { // package middleware/records
		return fmt.Errorf("nothing was changed, because the operation is %s", state)
	}

	// Without the lock, a route that has loaded the order could overwrite this change.
	var charged bool
	err = lock.Do(ctx, r.locks, key, lock.Options{Wait: 30 * time.Second}, func(ctx context.Context) (err error) {
		charged, err = r.wasCharged(ctx, operation)
		if err != nil {
			return err
		}
		if charged {
			_, err = r.db.Exec(ctx, "UPDATE orders SET paid = true WHERE id = $1", order)
		} else {
			_, err = r.db.Exec(ctx, "DELETE FROM attempts WHERE operation = $1", operation)
		}
		return err
	})
	if err != nil {
		return err
	}

	// Both calls lock the key themselves, so they would fail inside lock.Do.
	if charged {
		receipt := replay.Response{Status: http.StatusCreated} // Add your handler's Header and Body.
		return recorder.Resolve(ctx, r.locks, key, operation, receipt)
	}
	return recorder.AllowRetry(ctx, r.locks, key, operation)
}

// A repairSite is a payment route with a provider that charges each call, and its repairer.
type repairSite struct {
	repairer
	t       *testing.T
	guarded func(http.Handler) http.Handler
	charges map[string]int // by operation
}

func newRepairSite(t *testing.T, config preset.PaymentsConfig) *repairSite {
	url := attemptsDatabase(t)
	pgtest.Exec(t, url, "ALTER TABLE orders ADD paid boolean DEFAULT false")
	locks := openRedsync(t, redistest.Start(t).Addr())

	config.User = keyfuncs.Const("ann")
	config.Resource = keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Query("order"))
	guard, err := preset.Payments(locks, config)
	require.NoError(t, err)

	s := &repairSite{t: t, guarded: httplock.Wrap(guard), charges: map[string]int{}}
	s.repairer = repairer{locks: locks, config: config, db: pgtest.Pool(t, url)}
	s.wasCharged = func(_ context.Context, operation string) (bool, error) { return s.charges[operation] > 0, nil }
	return s
}

// pay sends a payment whose call to the provider is charge.
func (s *repairSite) pay(order, idempotencyKey string, charge func(context.Context, string) error) *httptest.ResponseRecorder {
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		status, _ := payWithoutIntent(r.Context(), s.db, order, charge)
		w.WriteHeader(status)
	})
	return call(s.guarded(handler), "POST /pay?order="+order, sitetest.Set("Idempotency-Key", idempotencyKey))
}

func (s *repairSite) charge(_ context.Context, operation string) error {
	s.charges[operation]++
	return nil
}

// timeOut sends a payment whose call to the provider times out. Only the order "charged" is charged.
func (s *repairSite) timeOut(order string) (operation string) {
	s.pay(order, "first", func(ctx context.Context, id string) error {
		operation = id
		if order == "charged" {
			_ = s.charge(ctx, id)
		}
		return context.DeadlineExceeded
	})
	require.Contains(s.t, s.pay(order, "first", s.charge).Body.String(), "outcome_unknown")
	return operation
}

func (s *repairSite) isPaid(order string) (paid bool) {
	require.NoError(s.t, s.db.QueryRow(s.t.Context(), "SELECT paid FROM orders WHERE id = $1", order).Scan(&paid))
	return paid
}

func TestRepairedPaymentIsChargedOnce(t *testing.T) {
	t.Parallel()
	const keep = 7 * 24 * time.Hour
	store := redistest.Start(t)
	s := newRepairSite(t, preset.PaymentsConfig{Store: openRedsync(t, store.Addr()), Keep: keep})

	for _, order := range []string{"charged", "uncharged"} {
		operation := s.timeOut(order)
		require.NoError(t, s.repair(t.Context(), order, operation))
		require.Equal(t, order == "charged", s.isPaid(order))

		require.Equal(t, http.StatusCreated, s.pay(order, "first", s.charge).Code)
		require.Equal(t, http.StatusConflict, s.pay(order, "second-tab", s.charge).Code)
		require.Equal(t, 1, s.charges[operation])

		record := store.Keys("*" + operation)
		require.Len(t, record, 1)
		require.Greater(t, store.Client().TTL(t.Context(), record[0]).Val(), keep-time.Hour)
	}
	require.Len(t, s.charges, 2)
}

func TestRepairChangesNothingWhileThePaymentRuns(t *testing.T) {
	t.Parallel()
	s := newRepairSite(t, preset.PaymentsConfig{})

	paid := s.pay("charged", "first", func(ctx context.Context, operation string) error {
		require.ErrorContains(t, s.repair(t.Context(), "charged", operation), "running")
		return s.charge(ctx, operation)
	})
	require.Equal(t, http.StatusCreated, paid.Code)
	require.Equal(t, http.StatusConflict, s.pay("charged", "second-tab", s.charge).Code)
}

func TestRepairChangesNothingWithoutADefiniteResult(t *testing.T) {
	t.Parallel()
	s := newRepairSite(t, preset.PaymentsConfig{})
	operation := s.timeOut("charged")

	require.ErrorContains(t, s.repair(t.Context(), "charged", operation[:13]), "not an operation ID")
	require.ErrorContains(t, s.repair(t.Context(), "charged", strings.Repeat("x", len(operation))), "absent")
	require.ErrorContains(t, s.repair(t.Context(), "uncharged", operation), "absent")

	s.wasCharged = func(context.Context, string) (bool, error) { return false, context.DeadlineExceeded }
	require.ErrorIs(t, s.repair(t.Context(), "charged", operation), context.DeadlineExceeded)

	require.False(t, s.isPaid("charged"))
	require.False(t, s.isPaid("uncharged"))
	require.Contains(t, s.pay("charged", "first", s.charge).Body.String(), "outcome_unknown")
	require.Equal(t, http.StatusConflict, s.pay("charged", "second-tab", s.charge).Code)
}

func TestRepairExcludesTheOtherRoutesOfItsOrder(t *testing.T) {
	t.Parallel()
	s := newRepairSite(t, preset.PaymentsConfig{})
	operation := s.timeOut("charged")
	edit := httplock.New(s.locks, s.config.Resource, middleware.WithWait(0))(respondWith(http.StatusOK))

	s.wasCharged = func(context.Context, string) (bool, error) {
		require.Equal(t, http.StatusTooManyRequests, call(edit, "PUT /?order=charged").Code)
		return true, nil
	}
	require.NoError(t, s.repair(t.Context(), "charged", operation))
	require.Equal(t, http.StatusOK, call(edit, "PUT /?order=charged").Code)
}
