package pglock_test

import (
	"context"
	"crypto/rand"
	"net/http"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/replay"
)

func TestSavedResponseEqualsItsReplay(t *testing.T) {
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
}

func TestTransactionalRoute(t *testing.T) {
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
	t.Run("accepts a gin.Context only with ContextWithFallback", func(t *testing.T) {
		gin.SetMode(gin.TestMode)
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
