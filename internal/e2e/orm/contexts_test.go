package orm_test

import (
	"context"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"gorm.io/gorm"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func loseLease(tx *gorm.DB) { guardtest.Lose(tx.Statement.Context, lock.ErrLost) }

func TestLostLeaseRollsTheWholeBookingBack(t *testing.T) {
	for moment, lastTable := range map[string]string{
		"between the two writes": "bookings",
		"before the commit":      "debits",
	} {
		t.Run(moment, func(t *testing.T) {
			db := openDatabase(t)
			afterInsert(t, db, lastTable, loseLease)
			pod := httplock.New(guardtest.NewLosable(), userKey)(bookingHandler(db))

			response := buy(t.Context(), pod, "ann", 7)

			assert.GreaterOrEqual(t, response.Code, http.StatusInternalServerError)
			assert.Equal(t, "0 booked, 0 debited", sales(t, db))
		})
	}
}

func TestTransactionWithoutTheRequestsCancellationCommitsAfterALostLease(t *testing.T) {
	db := openDatabase(t)
	afterInsert(t, db, "bookings", loseLease)
	lease, err := guardtest.NewLosable().Acquire(t.Context(), "user:ann", lock.Options{})
	require.NoError(t, err)
	defer lease.Release(t.Context())

	_, err = book(context.WithoutCancel(lease.Context()), db, "ann", 7)

	require.NoError(t, err)
	assert.ErrorIs(t, context.Cause(lease.Context()), lock.ErrLost)
	assert.Equal(t, "1 booked, 1 debited", sales(t, db))
}

func TestExhaustedPoolDoesNotKeepTheKey(t *testing.T) {
	db := openDatabase(t)
	pool, err := db.DB()
	require.NoError(t, err)
	pool.SetMaxOpenConns(1)
	busy, err := pool.Conn(t.Context())
	require.NoError(t, err)
	defer busy.Close()

	locks := memlock.New()
	pod := httplock.New(locks, userKey, middleware.WithMaxHold(50*time.Millisecond))(bookingHandler(db))
	responded := make(chan int, 1)
	go func() { responded <- buy(t.Context(), pod, "ann", 7).Code }()

	select {
	case status := <-responded:
		assert.GreaterOrEqual(t, status, http.StatusInternalServerError)
	case <-time.After(testkit.LongTimeout):
		require.Fail(t, "the handler still waits for a connection")
	}
	assert.NoError(t, lock.Do(t.Context(), locks, "user:ann", lock.Options{}, func(context.Context) error { return nil }))
}
