package orm_test

import (
	"context"
	"errors"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"
)

// This file holds the samples for GORM in docs/guides/database.md.

type Booking struct {
	ID     int64
	SeatID int64 `gorm:"uniqueIndex"` // a seat in one show; needs a foreign key
	UserID string
}

func book(ctx context.Context, db *gorm.DB, user string, seat int64) (Booking, error) {
	booking := Booking{SeatID: seat, UserID: user}
	err := db.WithContext(ctx).Transaction(func(tx *gorm.DB) error {
		err := tx.Take(&booking, "seat_id = ? AND user_id = ?", seat, user).Error
		if !errors.Is(err, gorm.ErrRecordNotFound) {
			return err // A late retry gets its booking.
		}
		if err := tx.Create(&booking).Error; err != nil {
			return err // gorm.ErrDuplicatedKey if the seat is taken, with TranslateError
		}
		return debit(tx, user, seat)
	})
	return booking, err
}

func saveStatus(ctx context.Context, db *gorm.DB, id int64, status string, fence uint64) error {
	return db.WithContext(ctx).Transaction(func(tx *gorm.DB) error {
		var order Order
		if err := tx.Clauses(clause.Locking{Strength: "UPDATE"}).Take(&order, "id = ?", id).Error; err != nil {
			return err
		}
		if order.Fence > fence {
			return errLaterHolder
		}

		order.Status = status
		order.Fence = fence
		return tx.Save(&order).Error
	})
}
