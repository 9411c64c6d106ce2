package docstest_test

import (
	"context"
	"io"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// This file runs the options of "Several services on one store" in docs/reference/lockers.md.
// Production keeps the defaults.

func TestPrefixesSeparateEnvironmentsOnRedsynclock(t *testing.T) {
	rdb := redistest.Start(t).Client()
	production, err := redsynclock.New(rdb)
	closeAfterTest(t, production, err)
	staging, err := redsynclock.New(rdb, redsynclock.WithPrefix("shop-staging:mutex:"), redsynclock.WithStorePrefix("shop-staging:"))
	closeAfterTest(t, staging, err)

	assertSeparateLocks(t, staging, production)
	assertSeparateRecords(t, staging, production)
}

func TestPrefixSeparatesEnvironmentsOnRedislock(t *testing.T) {
	rdb := redistest.Start(t).Client()
	production, err := redislock.New(rdb, redislock.WithRestartGrace(0))
	closeAfterTest(t, production, err)
	staging, err := redislock.New(rdb, redislock.WithRestartGrace(0), redislock.WithPrefix("shop-staging:"))
	closeAfterTest(t, staging, err)

	assertSeparateLocks(t, staging, production)
	assertSeparateRecords(t, staging, production)
}

func TestSchemaSeparatesEnvironmentsOnPglock(t *testing.T) {
	pool := pgtest.Pool(t, pgtest.Database(t))
	require.NoError(t, pglock.Migrate(t.Context(), pool))
	production, err := pglock.New(pool)
	closeAfterTest(t, production, err)

	schema := pglock.WithSchema("shop_staging")
	require.NoError(t, pglock.Migrate(t.Context(), pool, schema))
	staging, err := pglock.New(pool, schema)
	closeAfterTest(t, staging, err)

	assertSeparateLocks(t, staging, production)
	assertSeparateRecords(t, staging, production)
}

// closeAfterTest checks the result of a Locker's constructor, and closes the Locker when the test ends.
func closeAfterTest(t *testing.T, locks io.Closer, err error) {
	t.Helper()
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, locks.Close()) })
}

// assertSeparateLocks checks that production can neither stop nor wait for a holder in staging.
func assertSeparateLocks(t *testing.T, staging, production lock.Locker) {
	t.Helper()
	held, err := staging.Acquire(t.Context(), "order:42", lock.Options{})
	require.NoError(t, err)

	stopped, err := production.Interrupt(t.Context(), "order:42")
	require.NoError(t, err)
	assert.False(t, stopped)

	lease, err := production.Acquire(t.Context(), "order:42", lock.Options{})
	require.NoError(t, err)
	assert.NoError(t, lease.Release(t.Context()))
	assert.NoError(t, held.Release(t.Context()))
}

// assertSeparateRecords checks that each environment runs its own job and its own webhook.
func assertSeparateRecords(t *testing.T, staging, production lock.Locker) {
	t.Helper()
	for name, locks := range map[string]lock.Locker{"staging": staging, "production": production} {
		runner, err := once.New(locks, "reports", time.Hour)
		require.NoError(t, err)
		author, _, err := once.Do(t.Context(), runner, "2026-01", func(context.Context) (string, error) { return name, nil })
		require.NoError(t, err)
		assert.Equal(t, name, author)

		guard, err := preset.Webhook(locks, preset.WebhookConfig{
			Source:  "billing",
			EventID: keyfuncs.Const("event-1"),
			Verify:  func(*http.Request, []byte) error { return nil },
		})
		require.NoError(t, err)
		writeName := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, name) })
		assert.Equal(t, name, call(httplock.Wrap(guard)(writeName), "POST /webhook").Body.String())
	}
}
