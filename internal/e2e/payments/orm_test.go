package main

import (
	"context"
	"database/sql"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/jmoiron/sqlx"
	_ "github.com/lib/pq"
	"github.com/stretchr/testify/require"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/replay"
)

// fakeTx has the methods of a transaction, but commits each statement separately.
type fakeTx struct{ *sql.DB }

func (fakeTx) Rollback() error { return nil }

func TestSaveWithGORMAndSQLX(t *testing.T) {
	db := pgtest.Database(t)
	pool := pgtest.Pool(t, db)
	require.NoError(t, pglock.Migrate(t.Context(), pool))
	pgtest.Exec(t, db, "CREATE TABLE charges (payment text)")
	locks := closing(pglock.New(pool, pglock.WithTimeout(testkit.LongTimeout)))(t)
	recorder, err := replay.For(locks, time.Hour, replay.WithTransactions())
	require.NoError(t, err)

	// serve returns the error of f, and whether the response was replayed.
	serve := func(t *testing.T, f func(context.Context) error) (replayed bool, err error) {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/pay", nil)
		r.Header.Set("Idempotency-Key", "a")
		httplock.New(locks, keyfuncs.Const(t.Name()), middleware.WithReplay(recorder))(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			err = f(r.Context())
			w.WriteHeader(http.StatusInternalServerError) // so that only Save can record a response
		})).ServeHTTP(w, r)
		return w.Header().Get(replay.ReplayedHeader) != "", err
	}
	save := func(ctx context.Context, tx records.Tx) error {
		return replay.Save(ctx, tx, replay.Response{Status: http.StatusCreated, Body: []byte("\x00\xff")})
	}

	// A payFunc inserts a charge, calls save and commits. It ignores the error of save.
	type payFunc func(ctx context.Context, payment string, save func(records.Tx)) error
	type charge struct{ Payment string }
	openGORM := func(prepare bool) *gorm.DB {
		orm, err := gorm.Open(postgres.Open(db), &gorm.Config{PrepareStmt: prepare, Logger: logger.Discard})
		require.NoError(t, err)
		closing(orm.DB())(t)
		return orm
	}
	withGORM := func(orm *gorm.DB) payFunc {
		return func(ctx context.Context, payment string, save func(records.Tx)) error {
			return orm.WithContext(context.WithoutCancel(ctx)).Transaction(func(tx *gorm.DB) error {
				err := tx.Create(&charge{payment}).Error
				_ = tx.Transaction(func(savepoint *gorm.DB) error {
					save(pglock.ORMTx(savepoint.Statement.ConnPool))
					return nil
				})
				return err
			})
		}
	}
	withSQLX := func(db *sqlx.DB) payFunc {
		return func(ctx context.Context, payment string, save func(records.Tx)) error {
			tx := db.MustBeginTx(context.WithoutCancel(ctx), nil)
			tx.MustExecContext(ctx, "INSERT INTO charges VALUES ($1)", payment)
			save(pglock.ORMTx(tx))
			return tx.Commit()
		}
	}
	plainGORM, preparedGORM, sqlxDB := openGORM(false), openGORM(true), closing(sqlx.Open("pgx", db))(t)
	for name, pay := range map[string]payFunc{
		"GORM":                  withGORM(plainGORM),
		"GORM with PrepareStmt": withGORM(preparedGORM),
		"sqlx with pgx":         withSQLX(sqlxDB),
		"sqlx with pq":          withSQLX(closing(sqlx.Open("postgres", db))(t)),
	} {
		t.Run(name, func(t *testing.T) {
			_, err := serve(t, func(ctx context.Context) error {
				return pay(ctx, name, func(tx records.Tx) { require.Error(t, replay.Save(ctx, tx, replay.Response{})) })
			})
			require.ErrorIs(t, err, sql.ErrTxDone, "commit after a failed Save")
			for _, want := range []bool{false, true} {
				replayed, err := serve(t, func(ctx context.Context) error {
					return pay(ctx, name, func(tx records.Tx) { require.NoError(t, save(ctx, tx)) })
				})
				require.NoError(t, err)
				require.Equal(t, want, replayed)
			}
			var charges int
			require.NoError(t, sqlxDB.Get(&charges, "SELECT count(*) FROM charges WHERE payment = $1", name))
			require.Equal(t, 1, charges)
		})
	}

	for name, tx := range map[string]records.Tx{
		"GORM":                  pglock.ORMTx(plainGORM.Statement.ConnPool),
		"GORM with PrepareStmt": pglock.ORMTx(preparedGORM.Statement.ConnPool),
		"sqlx":                  pglock.ORMTx(sqlxDB),
		"wrapper":               pglock.ORMTx(fakeTx{sqlxDB.DB}),
		"nil":                   pglock.ORMTx(nil),
		"nil sqlx":              pglock.ORMTx((*sqlx.Tx)(nil)),
		"nil pgx":               pglock.Tx(nil),
	} {
		t.Run("no transaction/"+name, func(t *testing.T) {
			for range 2 { // The second request would be a replay if Save had written a record.
				_, err := serve(t, func(ctx context.Context) error { return save(ctx, tx) })
				require.ErrorContains(t, err, "no open transaction")
			}
		})
	}
}
