package pglock_test

import (
	"context"
	"net/http"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/replay"
)

func TestStaleHolderCannotCommit(t *testing.T) {
	t.Parallel()

	db := pgtest.Database(t)
	stale, other := newTxPod(t, db), newTxPod(t, db)

	// Two memlocks act like an external Locker that has granted the key twice.
	staleExternal, otherExternal := stale, other
	staleExternal.locks, otherExternal.locks = memlock.New(), memlock.New()
	fail := func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(500) }

	for name, c := range map[string]struct {
		pod            txPod
		idempotencyKey string
		takeOver       func(*testing.T)
		charges        int
	}{
		"retry":                        {stale, "a", func(t *testing.T) { other.pay(t, "a") }, 1},
		"different request":            {stale, "a", func(t *testing.T) { other.pay(t, "b") }, 1},
		"no Idempotency-Key":           {stale, "", func(t *testing.T) { other.pay(t, "") }, 1},
		"holder without a guard":       {stale, "a", func(t *testing.T) { hold(t, other.locks, t.Name()) }, 0},
		"external Locker retry":        {staleExternal, "a", func(t *testing.T) { otherExternal.pay(t, "a") }, 1},
		"external Locker failed retry": {staleExternal, "a", func(t *testing.T) { otherExternal.serve(t, "a", fail) }, 0},
	} {
		for _, level := range []pgx.TxIsoLevel{pgx.ReadCommitted, pgx.RepeatableRead, pgx.Serializable} {
			t.Run(name+"/"+string(level), func(t *testing.T) {
				var err error
				c.pod.serve(t, c.idempotencyKey, func(_ http.ResponseWriter, r *http.Request) {
					tx := stale.charge(t, level)
					stale.expireLease(t)
					c.takeOver(t)
					err = saveReceipt(r, tx)
					require.Error(t, tx.Commit(t.Context()))
				})

				if level == pgx.ReadCommitted {
					require.ErrorIs(t, err, lock.ErrLost)
				} else {
					require.ErrorContains(t, err, "SQLSTATE 40001")
				}
				stale.requireCharges(t, c.charges)
			})
		}
	}

	t.Run("external Locker reports the loss", func(t *testing.T) {
		staleExternal.locks = guardtest.NewLosable()
		var err error
		staleExternal.serve(t, "a", func(_ http.ResponseWriter, r *http.Request) {
			guardtest.Lose(r.Context(), lock.ErrExpired)
			err = saveReceipt(r.WithContext(context.WithoutCancel(r.Context())), stale.charge(t, pgx.ReadCommitted))
		})
		require.ErrorIs(t, err, lock.ErrExpired)
	})
}

func TestNoTakeoverBetweenSaveAndCommit(t *testing.T) {
	t.Parallel()

	db := pgtest.Database(t)
	paused, other := newTxPod(t, db), newTxPod(t, db)
	external := other
	external.locks = memlock.New()

	paused.serve(t, "a", func(_ http.ResponseWriter, r *http.Request) {
		tx := paused.charge(t, pgx.ReadCommitted)
		require.NoError(t, saveReceipt(r, tx))
		paused.expireLease(t)
		require.Equal(t, http.StatusTooManyRequests, other.pay(t, "b").Code)
		require.Contains(t, other.pay(t, "a").Body.String(), "in_progress")
		require.Contains(t, external.pay(t, "a").Body.String(), "in_progress")

		var limit string
		require.NoError(t, tx.QueryRow(t.Context(), "SHOW idle_in_transaction_session_timeout").Scan(&limit))
		require.Equal(t, "10s", limit)
		require.NoError(t, tx.Commit(t.Context()))
	})

	requireReplay(t, other.pay(t, "a"))
	other.requireCharges(t, 1)
}

func TestRetryRunsAfterPausedTransactionTimesOut(t *testing.T) {
	t.Parallel()

	db := pgtest.Database(t)
	paused, other := newTxPod(t, db), newTxPod(t, db)

	paused.serve(t, "a", func(_ http.ResponseWriter, r *http.Request) {
		tx := paused.charge(t, pgx.ReadCommitted)
		require.NoError(t, saveReceipt(r, tx))
		_, _ = tx.Exec(t.Context(), "SET LOCAL idle_in_transaction_session_timeout = 50")
		paused.expireLease(t)

		require.NoError(t, hold(t, other.locks, t.Name()).Release(t.Context()))
		require.Equal(t, http.StatusCreated, other.pay(t, "a").Code)
		require.Error(t, tx.Commit(t.Context()))
	})
	other.requireCharges(t, 1)
}

func TestSaveCausesNoFalseConflicts(t *testing.T) {
	t.Parallel()

	db := pgtest.Database(t)
	pod, other := newTxPod(t, db), newTxPod(t, db)

	t.Run("renewals and waiters", func(t *testing.T) {
		disturb := func() {
			_, err := other.locks.Acquire(t.Context(), t.Name(), lock.Options{Wait: 50 * time.Millisecond})
			require.ErrorIs(t, err, lock.ErrBusy)
			awaitRenewal(t, pod.pool)
		}

		pod.serve(t, "a", func(_ http.ResponseWriter, r *http.Request) {
			tx := pod.charge(t, pgx.Serializable)
			disturb()
			require.NoError(t, saveReceipt(r, tx))
			disturb()
			require.NoError(t, tx.Commit(t.Context()))
		}, middleware.WithTTL(3*time.Second))
		pod.requireCharges(t, 1)
	})

	t.Run("overlapping payments", func(t *testing.T) {
		pod.serve(t, "a", func(_ http.ResponseWriter, r *http.Request) {
			first := pod.charge(t, pgx.Serializable)
			t.Run("second", func(t *testing.T) {
				pod.serve(t, "b", func(_ http.ResponseWriter, secondRequest *http.Request) {
					execSQL(t, pod.pool, "ANALYZE reqlock_records") // A small table invites sequential scans.
					second := pod.charge(t, pgx.Serializable)
					require.NoError(t, saveReceipt(r, first))
					require.NoError(t, saveReceipt(secondRequest, second))
					require.NoError(t, first.Commit(t.Context()))
					require.NoError(t, second.Commit(t.Context()))
				})
			})
		})
		pod.requireCharges(t, 1)
	})
}

func TestSaveFailsAfterTheLockRowIsDeleted(t *testing.T) {
	t.Parallel()

	pod := newTxPod(t, pgtest.Database(t))
	wrapped := pod
	wrapped.locks = struct{ lock.Locker }{pod.locks}

	for name, c := range map[string]struct {
		pod            txPod
		idempotencyKey string
		opts           []middleware.Option
	}{
		"Idempotency-Key":    {pod, "a", nil},
		"no Idempotency-Key": {pod, "", nil},
		"wrapped Locker":     {wrapped, "a", nil},
		"with a fallback":    {pod, "a", []middleware.Option{middleware.WithFallback(memlock.New())}},
	} {
		for _, level := range []pgx.TxIsoLevel{pgx.ReadCommitted, pgx.Serializable} {
			t.Run(name+"/"+string(level), func(t *testing.T) {
				var err error
				c.pod.serve(t, c.idempotencyKey, func(_ http.ResponseWriter, r *http.Request) {
					execSQL(t, pod.pool, "DELETE FROM reqlock_locks")
					tx := pod.charge(t, level)
					if level == pgx.Serializable { // The snapshot hides the row of the next holder.
						hold(t, open(t, pod.pool), t.Name())
					}
					err = saveReceipt(r, tx)
				}, c.opts...)
				require.ErrorIs(t, err, lock.ErrLost)
			})
		}
	}
}

func TestSaveNeedsNoLockRowIfTheLockIsElsewhere(t *testing.T) {
	t.Parallel()

	pod := newTxPod(t, pgtest.Database(t))
	schema := pglock.WithSchema("other")
	for name, locks := range map[string]lock.Locker{
		"another kind of Locker": memlock.New(),
		"another database":       open(t, migrated(t, pgtest.Database(t))),
		"another schema":         open(t, migrated(t, pod.pool.Config().ConnString(), schema), schema),
	} {
		t.Run(name, func(t *testing.T) {
			pod.locks = locks
			pod.pay(t, "a")
			pod.requireCharges(t, 1)
		})
	}
}

func TestFailedSaveInASavepointFailsTheCommit(t *testing.T) {
	t.Parallel()

	db := pgtest.Database(t)
	for name, url := range map[string]string{"direct": db, "PgBouncer": pgtest.Bouncer(t, db)} {
		pod := newTxPod(t, url)
		for cause, save := range map[string]func(*http.Request, pgx.Tx) error{
			"invalid response": func(r *http.Request, tx pgx.Tx) error {
				return replay.Save(r.Context(), pglock.Tx(tx), replay.Response{})
			},
			"failed statement": func(r *http.Request, tx pgx.Tx) error {
				_, _ = tx.Exec(r.Context(), "SELECT 1/0")
				return saveReceipt(r, tx)
			},
			"busy connection": func(r *http.Request, tx pgx.Tx) error {
				rows, _ := tx.Query(r.Context(), "SELECT 1")
				defer rows.Close()
				return saveReceipt(r, tx)
			},
		} {
			t.Run(name+"/"+cause, func(t *testing.T) {
				pod.serve(t, "a", func(_ http.ResponseWriter, r *http.Request) {
					outer := pod.charge(t, pgx.ReadCommitted)
					require.Error(t, pgx.BeginFunc(t.Context(), outer, func(middle pgx.Tx) error {
						return pgx.BeginFunc(t.Context(), middle, func(inner pgx.Tx) error { return save(r, inner) })
					}))
					_, _ = outer.Exec(t.Context(), "INSERT INTO charges (test) VALUES ($1)", t.Name())
					require.Error(t, outer.Commit(t.Context()))
				})
				pod.requireCharges(t, 0)
			})
		}
	}
}

func TestSaveIgnoresTheSearchPathOfTheTransaction(t *testing.T) {
	t.Parallel()

	db := pgtest.Database(t)
	migrated(t, db, pglock.WithSchema("tenant_with_tables"))
	pgtest.Exec(t, db, `CREATE SCHEMA "Main Schema"`)
	pod := newTxPod(t, db+"&search_path=%22Main%20Schema%22")

	for _, tenant := range []string{"tenant", "tenant_with_tables"} {
		t.Run(tenant, func(t *testing.T) {
			pod.serve(t, "a", func(_ http.ResponseWriter, r *http.Request) {
				tx := pod.charge(t, pgx.ReadCommitted)
				_, err := tx.Exec(t.Context(), "SET LOCAL search_path = "+tenant)
				require.NoError(t, err)
				require.NoError(t, saveReceipt(r, tx))
				require.NoError(t, tx.Commit(t.Context()))
			})
			requireReplay(t, pod.pay(t, "a"))
		})
	}
}

// The handler's transaction holds the only connection to the server.
func TestSaveOnAFreshPodNeedsNoSecondConnection(t *testing.T) {
	t.Parallel()

	for name, c := range map[string]struct{ idempotencyKey, otherSchema string }{
		"Idempotency-Key":       {"a", ""},
		"no Idempotency-Key":    {"", ""},
		"tables in two schemas": {"a", "staging"},
	} {
		t.Run(name, func(t *testing.T) {
			db := pgtest.Database(t)
			pod := newTxPod(t, pgtest.Bouncer(t, db, "default_pool_size = 1"))
			if c.otherSchema != "" {
				migrated(t, db, pglock.WithSchema(c.otherSchema))
			}

			require.Equal(t, http.StatusCreated, pod.pay(t, c.idempotencyKey).Code)
			pod.requireCharges(t, 1)
		})
	}
}

func TestSaveRefusesATransactionThatHasEnded(t *testing.T) {
	t.Parallel()
	pod := newTxPod(t, pgtest.Database(t))
	pod.serve(t, "a", func(_ http.ResponseWriter, r *http.Request) {
		tx := pod.charge(t, pgx.ReadCommitted)
		_, err := tx.Exec(t.Context(), "ROLLBACK") // pgx still accepts statements on tx
		require.NoError(t, err)
		require.ErrorContains(t, saveReceipt(r, tx), "no open transaction")
	})
	pod.pay(t, "a")
	pod.requireCharges(t, 1)
}
