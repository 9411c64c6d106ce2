package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"
	"time"

	"github.com/golang-migrate/migrate/v4"
	migratepgx "github.com/golang-migrate/migrate/v4/database/pgx/v5"
	"github.com/golang-migrate/migrate/v4/source/iofs"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/jmoiron/sqlx"
	_ "github.com/lib/pq"
	"github.com/pressly/goose/v3"
	"github.com/stretchr/testify/require"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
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
	locks := closing(pglock.New(pool))(t)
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

// upWithGoose follows the manual, in an application that has registered a Go migration.
func upWithGoose(t *testing.T, db *sql.DB) error {
	t.Cleanup(goose.ResetGlobalMigrations)
	goose.AddNamedMigrationContext("00007_backfill.go", func(context.Context, *sql.Tx) error {
		return errors.New("the application's migration ran again")
	}, nil)

	manual, err := os.ReadFile("../../../docs/operation/postgres.md")
	require.NoError(t, err)
	opts := []goose.ProviderOption{goose.WithTableName("reqlock_versions")}
	if bytes.Contains(manual, []byte("goose.WithDisableGlobalRegistry(true)")) {
		opts = append(opts, goose.WithDisableGlobalRegistry(true))
	}

	provider, err := goose.NewProvider(goose.DialectPostgres, db, pglock.UpMigrations(), opts...)
	require.NoError(t, err)
	_, err = provider.Up(t.Context())
	return err
}

func upWithMigrate(multiStatement bool) func(*testing.T, *sql.DB) error {
	return func(t *testing.T, db *sql.DB) error {
		source, err := iofs.New(pglock.UpMigrations(), ".")
		require.NoError(t, err)
		target, err := migratepgx.WithInstance(db, &migratepgx.Config{
			MigrationsTable: "reqlock_versions", MultiStatementEnabled: multiStatement, MultiStatementMaxSize: migratepgx.DefaultMultiStatementMaxSize,
		})
		require.NoError(t, err)
		defer target.Close()
		m, err := migrate.NewWithInstance("iofs", source, "pgx5", target)
		require.NoError(t, err)
		return m.Up()
	}
}

func TestMigrationTools(t *testing.T) {
	for name, up := range map[string]func(*testing.T, *sql.DB) error{
		"goose":                                 upWithGoose,
		"golang-migrate":                        upWithMigrate(false),
		"golang-migrate with x-multi-statement": upWithMigrate(true),
	} {
		t.Run(name, func(t *testing.T) {
			db, role := pgtest.Database(t), rand.Text()
			require.NoError(t, up(t, closing(sql.Open("pgx", db))(t)))
			pgtest.Exec(t, db, fmt.Sprintf(`
				CREATE ROLE %[1]q LOGIN PASSWORD '%[1]s';
				REVOKE CREATE ON SCHEMA public FROM PUBLIC;
				GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO %[1]q`, role))

			pool := pgtest.Pool(t, db+"&user="+role+"&password="+role)
			require.NoError(t, pglock.Migrate(t.Context(), pool))
			lease, err := closing(pglock.New(pool))(t).Acquire(t.Context(), "key", lock.Options{})
			require.NoError(t, err)
			require.NoError(t, lease.Release(t.Context()))
			_, err = closing(pglock.NewStore(pool))(t).Get(t.Context(), records.ID{Key: "key", Name: "name"})
			require.NoError(t, err)
		})
	}
}

func TestPoolFromNew2(t *testing.T) {
	db := pgtest.Database(t)
	pool, err := pgxpool.New2(t.Context(), db, pgxpool.Options{})
	require.NoError(t, err)
	t.Cleanup(pool.Close)

	t.Run("constructors name the remedy", func(t *testing.T) {
		const remedy = "pass a pool from pgxpool.New or NewWithConfig"
		_, err := pglock.New(pool)
		require.ErrorContains(t, err, remedy)
		_, err = pglock.NewStore(pool)
		require.ErrorContains(t, err, remedy)
	})

	t.Run("migrations and transactions work", func(t *testing.T) {
		require.NoError(t, pglock.Migrate(t.Context(), pool))
		locks := closing(pglock.New(pgtest.Pool(t, db)))(t)
		recorder, err := replay.For(locks, time.Hour, replay.WithTransactions())
		require.NoError(t, err)
		guard := httplock.New(locks, keyfuncs.Const("k"), middleware.WithReplay(recorder))
		pay := guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			require.NoError(t, pgx.BeginFunc(r.Context(), pool, func(tx pgx.Tx) error {
				return replay.Save(r.Context(), pglock.Tx(tx), replay.Response{Status: http.StatusCreated})
			}))
			w.WriteHeader(http.StatusInternalServerError) // so that only Save can record a response
		}))

		r := httptest.NewRequest(http.MethodPost, "/pay", nil)
		r.Header.Set("Idempotency-Key", "a")
		pay.ServeHTTP(httptest.NewRecorder(), r)

		retry := httptest.NewRecorder()
		pay.ServeHTTP(retry, r)
		require.Equal(t, http.StatusCreated, retry.Code)
	})
}
