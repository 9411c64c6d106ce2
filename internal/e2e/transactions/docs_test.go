package main

import (
	"github.com/jmoiron/sqlx"
	"gorm.io/gorm"

	"github.com/reqlock/reqlock/middleware/pglock"
)

// The sample in the comment of pglock.ORMTx.
func _(sqlxTx *sqlx.Tx, gormTx *gorm.DB) {
	pglock.ORMTx(sqlxTx)
	pglock.ORMTx(gormTx.Statement.ConnPool)
}
