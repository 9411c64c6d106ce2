package checkout_test

import (
	"context"
	"database/sql"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func assertNoKeyIsHeld(t *testing.T, locks *memlock.Locker) {
	t.Helper()
	held, err := locks.Inspect(t.Context(), lock.Query{})
	require.NoError(t, err)
	assert.Empty(t, held.Keys)
}

func TestSilentCommitFreesTheItemsAfterAMinute(t *testing.T) {
	config, err := pgx.ParseConfig(pgtest.Database(t))
	require.NoError(t, err)
	config.DialFunc = new(pgtest.SilentCommit).Dial

	synctest.Test(t, func(t *testing.T) {
		defer time.Sleep(time.Minute) // pgx closes a broken connection in the background.
		db := stdlib.OpenDB(*config)
		defer db.Close()
		locks := memlock.New()
		orders := &store{db: db, locks: locks}

		result := make(chan error, 1)
		go func() {
			result <- orders.withItems(t.Context(), []item{{ID: 1}, {ID: 2}}, func(context.Context, *sql.Tx) error { return nil })
		}()

		time.Sleep(time.Minute + time.Second)
		assertNoKeyIsHeld(t, locks)
		assert.ErrorIs(t, <-result, context.DeadlineExceeded)
	})
}

// A silentClient accepts no bytes, so a write ends only with its deadline.
type silentClient struct {
	*httptest.ResponseRecorder
	deadlinePassed chan struct{}
	once           sync.Once
}

func (c *silentClient) Write([]byte) (int, error) {
	<-c.deadlinePassed
	return 0, os.ErrDeadlineExceeded
}

func (c *silentClient) SetWriteDeadline(at time.Time) error {
	time.AfterFunc(time.Until(at), func() { c.once.Do(func() { close(c.deadlinePassed) }) })
	return nil
}

func TestSilentClientFreesTheStockAfterAMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		router := gin.New()
		router.Use(ginlock.QuietAborts())
		sendReceipt := func(c *gin.Context) { c.Data(http.StatusCreated, "text/plain", make([]byte, 90<<10)) }
		addRoutesWithOneKey(router, locks, sendReceipt, succeed, succeed)

		go func() {
			defer func() { _ = recover() }() // net/http recovers from an abort too.
			client := &silentClient{ResponseRecorder: httptest.NewRecorder(), deadlinePassed: make(chan struct{})}
			router.ServeHTTP(client, httptest.NewRequest("POST", "/orders", strings.NewReader(cartWith(item1))))
		}()

		time.Sleep(time.Minute + time.Second)
		assertNoKeyIsHeld(t, locks)
	})
}
