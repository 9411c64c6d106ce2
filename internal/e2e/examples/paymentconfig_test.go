package examples_test

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
)

func TestPaymentServiceHidesThePasswordOfAnInvalidDatabaseURL(t *testing.T) {
	t.Parallel()
	server := serve(t, http.NotFoundHandler())
	server.Close()
	closed := server.Listener.Addr().String()
	startWith := func(databaseURL string) (output string) {
		return failedStart(t, buildExample(t, "payments"), "DATABASE_URL="+databaseURL, "PROVIDER_URL="+server.URL, "WEBHOOK_SECRET=a")
	}

	for _, databaseURL := range []string{
		"postgres://user:a@secret@" + closed + "/shop",
		"postgres://user:a@" + closed + "/secret@" + closed + "/shop",
		"postgres://user:secret/a@" + closed + "/shop",
		"password=a secret",
	} {
		output := startWith(databaseURL)
		assert.Contains(t, output, "DATABASE_URL")
		assert.NotContains(t, output, "secret")
	}

	output := startWith("postgres://user:secret%40secret@" + closed + "/shop?sslmode=verify-full&sslrootcert=missing.pem")
	assert.Contains(t, output, "open missing.pem")
	assert.NotContains(t, output, "secret")

	assert.Contains(t, startWith(pgtest.Database(t)+"&application_name=shop@pod"), "table of schema.sql", "a valid URL can have a second @")
}

func TestPaymentServiceStartsWithNumericOrderIDs(t *testing.T) {
	t.Parallel()
	db := pgtest.Database(t)
	pgtest.Exec(t, db, read(t, examplePath("payments", "schema.sql")))
	pgtest.Exec(t, db, "ALTER TABLE orders ALTER id TYPE bigint USING id::bigint")
	provider := serve(t, http.NotFoundHandler())

	p := startPod(t, buildExample(t, "payments"), "DATABASE_URL="+db, "PROVIDER_URL="+provider.URL, "WEBHOOK_SECRET=a")
	assert.Equal(t, http.StatusOK, p.send(t, "ann", "GET /orders/42", "").StatusCode)
}
