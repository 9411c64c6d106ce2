// Package orm tests the samples for GORM in docs/guides/database.md, on PostgreSQL.
package orm
