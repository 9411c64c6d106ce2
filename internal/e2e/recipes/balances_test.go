package recipes_test

import (
	"bytes"
	"context"
	"database/sql"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/gorilla/mux"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// This file runs the recipes for a checkout and for transfers.

const (
	ann    = "aaaaaaaa-0000-4000-8000-000000000001"
	bob    = "bbbbbbbb-0000-4000-8000-000000000002"
	nobody = "cccccccc-0000-4000-8000-000000000003"
)

// newShop has every recipe that changes a balance, and one that locks an order, for the manual's test of keys.
func newShop(t *testing.T, locks lock.Locker) http.Handler {
	user := keyfuncs.Header("X-User-ID")
	key := keyfuncs.Join(keyfuncs.Const("user"), user)
	identify := func(*gin.Context) {}
	succeed := func(c *gin.Context) { c.Status(http.StatusCreated) }

	router := gin.New()
	addCouponCheckout(router, locks, key, identify, succeed)
	require.NoError(t, addTransfers(router, locks, key, user, succeed))
	require.NoError(t, addWithdrawals(router, locks, key, user, succeed))

	orders := mux.NewRouter()
	addGorillaRoute(orders, locks, http.NotFoundHandler())
	router.PUT("/orders/:order", gin.WrapH(orders))
	return router
}

func TestCheckoutNeedsNoCoupon(t *testing.T) {
	router := newShop(t, memlock.New())
	for _, body := range []string{``, `{}`, `{"coupon":null}`, `{"coupon":""}`, `{"coupon":" "}`} {
		assert.Equal(t, http.StatusCreated, postInMemory(router, "/checkout", sitetest.Set("X-User-ID", ann), sitetest.Body(body)).Code, body)
	}
}

const twoAccounts = "CREATE TABLE accounts (id uuid PRIMARY KEY, balance bigint);" +
	"INSERT INTO accounts VALUES ('" + ann + "', 100), ('" + bob + "', 100)"

// readBalances returns all balances, starting with those of ann and bob.
func readBalances(t *testing.T, db *sql.DB) (balances string) {
	require.NoError(t, db.QueryRow("SELECT string_agg(balance::text, ' ' ORDER BY id) FROM accounts").Scan(&balances))
	return balances
}

func TestOnlyAValidTransferMovesMoney(t *testing.T) {
	db := openDatabase(t, twoAccounts)
	for _, tt := range []struct {
		name, payer, payee string
		amount             int64
		err                error
	}{
		{"unknown payee", ann, nobody, 10, sql.ErrNoRows},
		{"unknown payer", nobody, bob, 10, sql.ErrNoRows},
		{"more than the balance", ann, bob, 101, errAmount},
		{"negative amount", ann, bob, -10, errAmount},
		{"to the payer in another spelling", ann, strings.ToUpper(ann), 10, nil},
	} {
		assert.ErrorIs(t, changeBalances(t.Context(), db, tt.payer, tt.payee, tt.amount), tt.err, tt.name)
		require.Equal(t, "100 100", readBalances(t, db), tt.name)
	}

	require.NoError(t, changeBalances(t.Context(), db, ann, bob, 100))
	assert.Equal(t, "0 200", readBalances(t, db))
}

// serveTransfers starts two pods. It returns a function that sends one transfer of 10 from ann to bob, or its retry.
func serveTransfers(t *testing.T, db *sql.DB) func(pod int) sitetest.Answer {
	post := startPods(t, func(router *gin.Engine, locks lock.Locker) error {
		return addTransfers(router, locks, userKey, user, func(c *gin.Context) {
			if err := changeBalances(c.Request.Context(), db, ann, bob, 10); err != nil {
				c.String(http.StatusServiceUnavailable, "%v", err)
				return
			}
			c.Status(http.StatusCreated)
		})
	})

	return func(pod int) sitetest.Answer {
		return post(pod, "/transfers", jsonBody, sitetest.Set("X-User", ann), sitetest.Set("Idempotency-Key", "a"),
			sitetest.Body(`{"to":"`+bob+`"}`))
	}
}

// A commitConn is a connection to PostgreSQL that calls a function before it sends COMMIT.
type commitConn struct {
	net.Conn
	beforeCommit func(*commitConn)
	loseReplies  atomic.Bool
}

func (c *commitConn) Write(p []byte) (int, error) {
	if bytes.HasSuffix(p, []byte("commit\x00")) {
		c.beforeCommit(c)
	}
	return c.Conn.Write(p)
}

func (c *commitConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if c.loseReplies.Load() {
		return 0, io.EOF
	}
	return n, err
}

// openSerializable opens a database with SERIALIZABLE transactions, and calls beforeFirstCommit once.
func openSerializable(t *testing.T, url string, beforeFirstCommit func(*commitConn)) *sql.DB {
	var first sync.Once
	beforeCommit := func(c *commitConn) { first.Do(func() { beforeFirstCommit(c) }) }

	config, err := pgx.ParseConfig(url)
	require.NoError(t, err)
	config.RuntimeParams["default_transaction_isolation"] = "serializable"
	config.DialFunc = func(ctx context.Context, network, addr string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, addr)
		if err != nil {
			return nil, err
		}
		return &commitConn{Conn: conn, beforeCommit: beforeCommit}, nil
	}

	db := stdlib.OpenDB(*config)
	t.Cleanup(func() { _ = db.Close() })
	return db
}

func TestRetryAfterASerializationFailureAtTheCommitTransfers(t *testing.T) {
	url := pgtest.Database(t)
	pgtest.Exec(t, url, twoAccounts)
	other := pgtest.Pool(t, url)
	db := openSerializable(t, url, func(*commitConn) {
		// Each transaction writes into a range that the other has read, and this one commits first.
		_, err := other.Exec(t.Context(), "BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT * FROM accounts;"+
			"INSERT INTO accounts VALUES ('"+nobody+"', 0); COMMIT")
		assert.NoError(t, err)
	})
	transfer := serveTransfers(t, db)

	require.Contains(t, transfer(0).Text, "SQLSTATE 40001")
	require.Equal(t, "100 100 0", readBalances(t, db))

	assert.Equal(t, http.StatusCreated, transfer(1).StatusCode)
	assert.Equal(t, "90 110 0", readBalances(t, db))
}

func TestTransferDebitsOnceIfTheReplyToItsCommitIsLost(t *testing.T) {
	url := pgtest.Database(t)
	pgtest.Exec(t, url, twoAccounts)
	db := openSerializable(t, url, func(c *commitConn) { c.loseReplies.Store(true) })
	transfer := serveTransfers(t, db)

	require.Equal(t, http.StatusServiceUnavailable, transfer(0).StatusCode)
	assert.Contains(t, transfer(1).Text, "outcome_unknown")
	assert.Equal(t, "90 110", readBalances(t, db))
}

func TestRetryAfterAFailedCommitDoesNotTransfer(t *testing.T) {
	// This error is in the same class as a serialization failure, but does not prove a rollback.
	db := openDatabase(t, twoAccounts,
		"CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE statement_completion_unknown; END'",
		"CREATE CONSTRAINT TRIGGER at_commit AFTER UPDATE ON accounts INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION fail()")
	transfer := serveTransfers(t, db)

	require.Contains(t, transfer(0).Text, "SQLSTATE 40003")
	assert.Contains(t, transfer(1).Text, "outcome_unknown")
}

func TestCancelledTransferStopsWaitingForAFullPool(t *testing.T) {
	db := openDatabase(t, twoAccounts)
	db.SetMaxOpenConns(1)
	taken, err := db.Conn(t.Context())
	require.NoError(t, err)
	defer taken.Close()

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	result := make(chan error, 1)
	go func() { result <- changeBalances(ctx, db, ann, bob, 10) }()
	require.Eventually(t, func() bool { return db.Stats().WaitCount == 1 }, time.Minute, time.Millisecond)

	cancel()
	assert.ErrorIs(t, <-result, context.Canceled, "the transfer waited for its own timeout")
}

// Unlike pgx, lib/pq does not check an idle connection before it uses that connection.
func TestTransferReplacesStaleConnections(t *testing.T) {
	server := pgtest.Start(t)
	url := server.URL("postgres")
	pgtest.Exec(t, url, twoAccounts)
	db, err := sql.Open("postgres", url)
	require.NoError(t, err)
	defer db.Close()
	pgtest.RestartWithIdleConns(t, server, db)

	require.NoError(t, changeBalances(t.Context(), db, ann, bob, 10))
	assert.Equal(t, "90 110", readBalances(t, db))
}

// If only the payer is locked, as for a busy payee, the two transactions run concurrently.
func TestOppositePaymentsDoNotDeadlockInPostgreSQL(t *testing.T) {
	// Each update is slow, so that a transaction still holds its first row when the other one starts.
	db := openDatabase(t, twoAccounts,
		"CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.2); RETURN NULL; END'",
		"CREATE TRIGGER slow AFTER UPDATE ON accounts FOR EACH ROW EXECUTE FUNCTION pause()")

	var both sync.WaitGroup
	both.Go(func() { assert.NoError(t, changeBalances(t.Context(), db, ann, strings.ToUpper(bob), 30)) })
	both.Go(func() { assert.NoError(t, changeBalances(t.Context(), db, bob, ann, 5)) })
	both.Wait()

	assert.Equal(t, "75 125", readBalances(t, db))
}

func TestOppositeTransfersAreAllServed(t *testing.T) {
	balances := map[string]*atomic.Int64{ann: {}, bob: {}}
	post := startPods(t, func(router *gin.Engine, locks lock.Locker) error {
		return addTransfers(router, locks, userKey, user, func(c *gin.Context) {
			var body struct{ To string }
			assert.NoError(t, c.BindJSON(&body))
			for name, change := range map[string]int64{c.GetHeader("X-User"): -1, strings.ToLower(body.To): 1} {
				balance := balances[name].Load() // Without the locks, concurrent changes are lost.
				time.Sleep(time.Millisecond)
				balances[name].Store(balance + change)
			}
			c.Status(http.StatusCreated)
		})
	})

	transfer := func(i int, from, to string) sitetest.Answer {
		return post(i/2, "/transfers", jsonBody, sitetest.Set("X-User", from), sitetest.Set("Idempotency-Key", fmt.Sprint(i)),
			sitetest.Body(fmt.Sprintf(`{"to":%q}`, strings.ToUpper(to))))
	}

	var all sync.WaitGroup
	for i := range 41 {
		all.Go(func() {
			names := []string{ann, bob}
			if got := transfer(i, names[i%2], names[1-i%2]); assert.NoError(t, got.Err) {
				assert.Equal(t, http.StatusCreated, got.StatusCode, got.Text)
			}
		})
	}
	all.Wait()

	assert.Equal(t, "true", transfer(0, ann, bob).Header.Get(replay.ReplayedHeader))
	assert.Equal(t, http.StatusUnprocessableEntity, transfer(0, ann, nobody).StatusCode)
	assert.Equal(t, []int64{-1, 1}, []int64{balances[ann].Load(), balances[bob].Load()})
	assert.Equal(t, http.StatusCreated, transfer(50, ann, ann).StatusCode)
}
