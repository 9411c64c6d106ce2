package pglock_test

import (
	"context"
	"crypto/rand"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// A txPod serves requests on the test's goroutine. A handler that sends a request to
// another txPod acts like a pod that is paused in the meantime. Each test has its own key.
type txPod struct {
	pool     *pgxpool.Pool
	locks    lock.Locker
	store    *pglock.Store
	recorder *replay.Recorder
}

func newTxPod(t testing.TB, db string) txPod {
	pool := migrated(t, db)
	execSQL(t, pool, "CREATE TABLE IF NOT EXISTS charges (id serial, test text)")
	store := openStore(t, pool)
	return txPod{pool, open(t, pool), store, replay.NewWithStore(store, time.Hour, replay.WithTransactions())}
}

func (p txPod) serve(t testing.TB, idempotencyKey string, handler http.HandlerFunc, opts ...middleware.Option) *httptest.ResponseRecorder {
	opts = append([]middleware.Option{middleware.WithReplay(p.recorder), middleware.WithTTL(longTTL), middleware.WithWait(0)}, opts...)
	return postTo(httplock.New(p.locks, keyfuncs.Const(t.Name()), opts...)(handler), idempotencyKey)
}

func postTo(handler http.Handler, idempotencyKey string) *httptest.ResponseRecorder {
	w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/pay", nil)
	if idempotencyKey != "" {
		r.Header.Set("Idempotency-Key", idempotencyKey)
	}
	handler.ServeHTTP(w, r)
	return w
}

// pay serves a request with a handler that charges, saves and commits.
func (p txPod) pay(t testing.TB, idempotencyKey string, opts ...middleware.Option) *httptest.ResponseRecorder {
	return p.serve(t, idempotencyKey, func(w http.ResponseWriter, r *http.Request) {
		tx := p.charge(t, pgx.ReadCommitted)
		require.NoError(t, saveReceipt(r, tx))
		require.NoError(t, tx.Commit(t.Context()))
		receipt.Send(w)
	}, opts...)
}

var receipt = replay.Response{Status: http.StatusCreated, Body: []byte("paid")}

func saveReceipt(r *http.Request, tx pgx.Tx) error {
	return replay.Save(r.Context(), pglock.Tx(tx), receipt)
}

// charge returns an open transaction that has inserted a charge.
func (p txPod) charge(t testing.TB, level pgx.TxIsoLevel) pgx.Tx {
	tx, err := p.pool.BeginTx(t.Context(), pgx.TxOptions{IsoLevel: level})
	require.NoError(t, err)
	t.Cleanup(func() { _ = tx.Rollback(context.Background()) })
	_, err = tx.Exec(t.Context(), "INSERT INTO charges (test) VALUES ($1)", t.Name())
	require.NoError(t, err)
	return tx
}

func (p txPod) requireCharges(t *testing.T, want int) {
	t.Helper()
	require.Equal(t, want, count(t, p.pool, "charges WHERE test = '"+t.Name()+"'"), "charges")
}

// expireLease ends the test's lease in the database. The holder's context stays valid.
func (p txPod) expireLease(t *testing.T) {
	execSQL(t, p.pool, "UPDATE reqlock_locks SET expires_at = now() WHERE key = $1", []byte(t.Name()))
}

func requireReplay(t *testing.T, w *httptest.ResponseRecorder) {
	t.Helper()
	require.Equal(t, "true", w.Header().Get(replay.ReplayedHeader), w.Body)
}

func TestSavedResponseEqualsItsReplay(t *testing.T) {
	t.Parallel()

	pod := newTxPod(t, pgtest.Bouncer(t, pgtest.Database(t)))
	requireEqualReplay := func(t *testing.T, status int, handler http.HandlerFunc, opts ...middleware.Option) {
		first, second := pod.serve(t, "a", handler, opts...), pod.serve(t, "a", handler, opts...)
		requireReplay(t, second)

		first.Header().Del("Set-Cookie")
		first.Header().Del(middleware.RoleHeader)
		second.Header().Del(replay.ReplayedHeader)
		require.Equal(t, []int{status, status}, []int{first.Code, second.Code})
		require.Equal(t, first.Header(), second.Header())
		require.Equal(t, first.Body.String(), second.Body.String())
	}

	sending := func(t *testing.T, response replay.Response) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Location", "/charges/1")
			w.Header().Set("Set-Cookie", "a=b")
			tx := pod.charge(t, pgx.ReadCommitted)
			require.NoError(t, replay.Save(r.Context(), pglock.Tx(tx), response))
			require.NoError(t, tx.Commit(t.Context()))
			response.Send(w)
		}
	}

	for name, response := range map[string]replay.Response{
		"headers":    {Status: 201, Header: http.Header{"x-a": {"1", "2"}, "Content-Length": {"99"}}, Body: []byte("\x00\xff")},
		"compressed": {Status: 201, Header: http.Header{"Content-Encoding": {"gzip"}}, Body: []byte("\x1f\x8b")},
		"no content": {Status: 204},
		"error":      {Status: 502, Body: make([]byte, 100_000)},
	} {
		t.Run(name, func(t *testing.T) { requireEqualReplay(t, response.Status, sending(t, response)) })
	}

	t.Run("join", func(t *testing.T) {
		requireEqualReplay(t, 201, sending(t, receipt), middleware.WithJoin(join.New(nil)))
	})

	t.Run("database/sql", func(t *testing.T) {
		db := stdlib.OpenDBFromPool(pod.pool)
		defer db.Close()
		requireEqualReplay(t, 201, func(w http.ResponseWriter, r *http.Request) {
			tx, err := db.BeginTx(r.Context(), nil)
			require.NoError(t, err)
			saved, err := replay.SaveJSON(r.Context(), pglock.SQLTx(tx), 201, rand.Text())
			require.NoError(t, err)
			require.NoError(t, tx.Commit())
			saved.Send(w)
		})
	})

	t.Run("inner compression is not recorded", func(t *testing.T) {
		pod.serve(t, "a", func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Content-Encoding", "gzip")
			tx := pod.charge(t, pgx.ReadCommitted)
			require.NoError(t, saveReceipt(r, tx))
			require.NoError(t, tx.Commit(t.Context()))
		})

		retry := pod.pay(t, "a")
		requireReplay(t, retry)
		require.Empty(t, retry.Header().Get("Content-Encoding"))
	})
}

func TestOnlyTheCommitDecidesWhetherARetryRuns(t *testing.T) {
	t.Parallel()

	pod := newTxPod(t, pgtest.Database(t))
	ends := map[string]func(*testing.T, pgx.Tx){
		"commit":   func(t *testing.T, tx pgx.Tx) { require.NoError(t, tx.Commit(t.Context())) },
		"rollback": func(t *testing.T, tx pgx.Tx) { require.NoError(t, tx.Rollback(t.Context())) },
		"failed commit": func(t *testing.T, tx pgx.Tx) {
			_, _ = tx.Exec(t.Context(), "SELECT 1/0")
			require.Error(t, tx.Commit(t.Context()))
		},
	}
	answers := map[string]func(http.ResponseWriter){
		"success": receipt.Send,
		"500":     func(w http.ResponseWriter) { w.WriteHeader(500) },
		"panic":   func(http.ResponseWriter) { panic(http.ErrAbortHandler) },
	}

	for endName, end := range ends {
		for answerName, answer := range answers {
			t.Run(endName+" and "+answerName, func(t *testing.T) {
				first := func() {
					pod.serve(t, "a", func(w http.ResponseWriter, r *http.Request) {
						tx := pod.charge(t, pgx.ReadCommitted)
						require.NoError(t, saveReceipt(r, tx))
						end(t, tx)
						answer(w)
					})
				}

				if answerName == "panic" {
					require.PanicsWithValue(t, http.ErrAbortHandler, first)
				} else {
					first()
				}
				require.Equal(t, "paid", pod.pay(t, "a").Body.String())
				pod.requireCharges(t, 1)
			})
		}
	}

	t.Run("Save in a second transaction", func(t *testing.T) {
		pod.serve(t, "a", func(w http.ResponseWriter, r *http.Request) {
			for _, end := range []string{"failed commit", "commit"} {
				tx := pod.charge(t, pgx.Serializable)
				require.NoError(t, saveReceipt(r, tx))
				ends[end](t, tx)
			}
			require.ErrorContains(t, saveReceipt(r, pod.charge(t, pgx.Serializable)), "already saved")
		})
		pod.requireCharges(t, 1)
	})

	t.Run("without WithTransactions", func(t *testing.T) {
		pod := pod
		pod.recorder = replay.NewWithStore(pod.store, time.Hour)
		for end, want := range map[string]string{"commit": "paid", "rollback": "cut_short"} {
			require.Panics(t, func() {
				pod.serve(t, end, func(w http.ResponseWriter, r *http.Request) {
					tx := pod.charge(t, pgx.ReadCommitted)
					require.NoError(t, saveReceipt(r, tx))
					ends[end](t, tx)
					answers["panic"](w)
				})
			})
			require.Contains(t, pod.pay(t, end).Body.String(), want)
		}
		pod.requireCharges(t, 1)
	})

	t.Run("after MarkUnknown", func(t *testing.T) {
		pod := pod
		pod.recorder = replay.NewWithStore(pod.store, time.Hour)
		for end, want := range map[string]string{"commit": "paid", "rollback": "outcome_unknown"} {
			pod.serve(t, end, func(w http.ResponseWriter, r *http.Request) {
				replay.MarkUnknown(r.Context())
				tx := pod.charge(t, pgx.ReadCommitted)
				require.NoError(t, saveReceipt(r, tx))
				ends[end](t, tx)
				answers["500"](w)
			})
			require.Contains(t, pod.pay(t, end).Body.String(), want)
		}
	})
}

func TestTransactionalRoute(t *testing.T) {
	t.Parallel()

	pod := newTxPod(t, pgtest.Database(t)+"&pool_max_conns=1")
	t.Run("runs every request without an Idempotency-Key", func(t *testing.T) {
		pod.pay(t, "")
		pod.pay(t, "")
		pod.requireCharges(t, 2)
	})

	t.Run("records a rejection while the pool is exhausted", func(t *testing.T) {
		pod.charge(t, pgx.ReadCommitted)
		pod.serve(t, "a", http.NotFound)
		requireReplay(t, pod.serve(t, "a", http.NotFound))
	})

	t.Run("records no late success without Save", func(t *testing.T) {
		pod.serve(t, "a", func(w http.ResponseWriter, r *http.Request) {
			lease, _ := lock.From(r.Context())
			require.NoError(t, lease.Release(t.Context())) // cancels the handler's context
			w.WriteHeader(http.StatusNoContent)
		})
		require.Equal(t, "paid", pod.pay(t, "a").Body.String())
	})

	t.Run("accepts a gin.Context only with ContextWithFallback", func(t *testing.T) {
		router := gin.New()
		guard := ginlock.New(pod.locks, keyfuncs.Path, middleware.WithReplay(pod.recorder))
		router.POST("/pay", guard, guard, func(c *gin.Context) { // The inner guard must not hide the claim.
			tx := pod.charge(t, pgx.ReadCommitted)
			if _, err := replay.SaveJSON(c, pglock.Tx(tx), 201, gin.H{"a": "<"}); err != nil {
				c.String(500, "%v", err)
				return
			}
			require.NoError(t, tx.Commit(t.Context()))
			c.JSON(201, gin.H{"a": "<"})
		})

		require.Equal(t, postTo(router, "a").Body.String(), postTo(router, "a").Body.String())
		pod.requireCharges(t, 1)
	})
}

func TestFailedSaveRollsBack(t *testing.T) {
	t.Parallel()

	pod := newTxPod(t, pgtest.Database(t))
	unclaimed, otherStore := pod, pod
	unclaimed.locks = lock.Open
	otherStore.recorder = replay.NewWithStore(struct{ *pglock.Store }{pod.store}, time.Hour)

	for want, c := range map[string]struct {
		pod    txPod
		status int
		body   any
	}{
		"from 200 to 599":     {pod, 0, ""},
		"does not allow body": {pod, 204, ""},
		"WithMaxResponse":     {pod, 200, make([]byte, replay.DefaultMaxResponse)},
		"unsupported type":    {pod, 200, context.Background},
		"was not claimed":     {unclaimed, 200, ""},
		"pglock.NewStore":     {otherStore, 200, ""},
	} {
		t.Run(want, func(t *testing.T) {
			tx := pod.charge(t, pgx.ReadCommitted)
			var err error
			c.pod.serve(t, "a", func(_ http.ResponseWriter, r *http.Request) {
				_, err = replay.SaveJSON(r.Context(), pglock.Tx(tx), c.status, c.body)
			})
			require.ErrorContains(t, err, want)
			require.ErrorIs(t, tx.Commit(t.Context()), pgx.ErrTxClosed)
		})
	}
}

func BenchmarkPayment(b *testing.B) {
	pod := newTxPod(b, pgtest.Start(b, "fsync=on").URL("postgres"))
	b.Run("unguarded", func(b *testing.B) {
		for b.Loop() {
			require.NoError(b, pod.charge(b, pgx.ReadCommitted).Commit(b.Context()))
		}
	})
	for name, idempotencyKey := range map[string]func() string{"first": rand.Text, "replay": b.Name} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				require.Equal(b, http.StatusCreated, pod.pay(b, idempotencyKey()).Code)
			}
		})
	}
}

func TestRejectionAfterARolledBackSaveIsRecorded(t *testing.T) {
	t.Parallel()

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
	t.Parallel()
	pod := newTxPod(t, pgtest.Database(t))
	var seen guardtest.Events
	observed := middleware.WithObserver(seen.Observe)
	pod.serve(t, "rejected", http.NotFound, observed)
	pod.pay(t, "saved", observed)
	require.Empty(t, seen.Problems())

	pod.serve(t, "forgotten", func(w http.ResponseWriter, _ *http.Request) { receipt.Send(w) }, observed)
	require.Equal(t, "replay/not_saved", seen.Problems())
	requireReplay(t, pod.pay(t, "forgotten"))
}

func TestGinErrorAfterACommittedRecordCausesNoWarning(t *testing.T) {
	t.Parallel()
	pod := newTxPod(t, pgtest.Database(t))

	for name, recorder := range map[string]*replay.Recorder{
		"WithTransactions": pod.recorder,
		"only Save":        replay.NewWithStore(pod.store, time.Hour),
	} {
		t.Run(name, func(t *testing.T) {
			var seen guardtest.Events
			guard := ginlock.New(pod.locks, keyfuncs.Const(t.Name()), middleware.WithReplay(recorder), middleware.WithObserver(seen.Observe))
			router := gin.New()
			router.POST("/pay", guard, func(c *gin.Context) {
				tx := pod.charge(t, pgx.ReadCommitted)
				require.NoError(t, replay.Save(c, pglock.Tx(tx), replay.Response{Status: http.StatusNoContent}))
				require.NoError(t, tx.Commit(t.Context()))
				_ = c.Error(errors.New("the mail was not sent"))
				c.JSON(http.StatusNoContent, nil)
			})

			require.Equal(t, http.StatusNoContent, postTo(router, "a").Code)
			requireReplay(t, postTo(router, "a"))
			pod.requireCharges(t, 1)
			require.Empty(t, seen.Problems())
		})
	}
}
