package orm_test

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
)

// This file holds what the samples leave to their reader.

type Order struct {
	ID     int64
	Status string
	Fence  uint64
}

type Debit struct {
	ID     int64
	UserID string
	SeatID int64
}

var errLaterHolder = errors.New("a later holder has written")

func debit(tx *gorm.DB, user string, seat int64) error {
	return tx.Create(&Debit{UserID: user, SeatID: seat}).Error
}

// openDatabase returns a new database with the samples' tables. Its only row is order 1, which is new.
func openDatabase(t *testing.T) *gorm.DB {
	db, err := gorm.Open(postgres.Open(pgtest.Database(t)), &gorm.Config{TranslateError: true, Logger: logger.Discard})
	require.NoError(t, err)
	pool, err := db.DB()
	require.NoError(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	pool.SetMaxOpenConns(20) // All tests share the connections of one server.

	require.NoError(t, db.AutoMigrate(&Order{}, &Booking{}, &Debit{}))
	require.NoError(t, db.Create(&Order{ID: 1, Status: "new"}).Error)
	return db
}

func orderStatus(t *testing.T, db *gorm.DB) string {
	t.Helper()
	var order Order
	require.NoError(t, db.Take(&order, 1).Error)
	return order.Status
}

// sales describes the numbers of bookings and debits.
func sales(t *testing.T, db *gorm.DB) string {
	t.Helper()
	var bookings, debits int64
	require.NoError(t, db.Model(&Booking{}).Count(&bookings).Error)
	require.NoError(t, db.Model(&Debit{}).Count(&debits).Error)
	return fmt.Sprintf("%d booked, %d debited", bookings, debits)
}

// afterInsert calls f after each INSERT into table, inside the transaction.
func afterInsert(t *testing.T, db *gorm.DB, table string, f func(tx *gorm.DB)) {
	callback := func(tx *gorm.DB) {
		if tx.Statement.Table == table {
			f(tx)
		}
	}
	require.NoError(t, db.Callback().Create().After("gorm:create").Register("test:"+table, callback))
}
