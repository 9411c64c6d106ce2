package main

import (
	"context"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/replay"
)

func TestMain(m *testing.M) {
	gin.SetMode(gin.ReleaseMode)
	os.Exit(m.Run())
}

func TestDemoOversellsOnlyWithoutProtection(t *testing.T) {
	var out strings.Builder
	require.NoError(t, run(t.Context(), config{db: pgtest.Database(t), demo: true}, &out))
	assert.Regexp(t, `\nnone +1(0[1-9]|[12]\d) +\d+ +[1-9]`, out.String())
	assert.Regexp(t, `\noptimistic +100 +100 +0 +[1-9]`, out.String())
	assert.Regexp(t, `\nreqlock +100 +100 +0 `, out.String())
}

// startShop starts a guarded pod with one item.
func startShop(t *testing.T, db string) (*pod, *pgxpool.Pool) {
	pool := pgtest.Pool(t, db)
	require.NoError(t, migrate(t.Context(), pool))
	_, err := addItem(t.Context(), pool)
	require.NoError(t, err)
	p, err := startPod(t.Context(), db, "127.0.0.1:0", guarded, "secret")
	require.NoError(t, err)
	t.Cleanup(p.close)
	return p, pool
}

func count(t *testing.T, pool *pgxpool.Pool, from string) (n int) {
	require.NoError(t, pool.QueryRow(t.Context(), "SELECT count(*) FROM "+from).Scan(&n))
	return n
}

func TestRoutes(t *testing.T) {
	p, _ := startShop(t, pgtest.Database(t))
	for _, step := range []struct {
		path, idempotencyKey string
		status               int
		body, replayed       string
	}{
		{"/items/1/buy", "a", 201, `{"order":1}`, ""},
		{"/items/1/buy", "a", 201, `{"order":1}`, "true"},
		{"/items/1/buy", "", 201, `{"order":2}`, ""},
		{"/orders/2/pay", "b", 201, `{"order":2,"charge":1}`, ""},
		{"/orders/2/pay", "b", 201, `{"order":2,"charge":1}`, "true"},
		{"/orders/2/pay", "c", 410, "already paid", ""},
		{"/orders/9/pay", "", 404, "does not exist", ""},
		{"/orders/x/pay", "", 400, "integer", ""},
	} {
		a := sitetest.Post(http.DefaultClient, p.url+step.path, func(r *http.Request) {
			if step.idempotencyKey != "" {
				r.Header.Set("Idempotency-Key", step.idempotencyKey)
			}
		})
		require.NoError(t, a.Err)
		assert.Equal(t, step.status, a.StatusCode, step)
		assert.Contains(t, a.Text, step.body, step)
		assert.Equal(t, step.replayed, a.Header.Get(replay.ReplayedHeader), step)
	}
}

func TestWebhookProcessesEachEventOnce(t *testing.T) {
	p, pool := startShop(t, pgtest.Database(t))
	deliver := func(token, body string) int {
		a := sitetest.Post(http.DefaultClient, p.url+"/webhooks/provider", sitetest.Body(body), sitetest.Set("Authorization", "Bearer "+token))
		require.NoError(t, a.Err)
		return a.StatusCode
	}

	const refunded = `{"id":"e1","type":"charge.refunded","charge":1}`
	assert.Equal(t, 404, deliver("secret", refunded), "the charge does not exist yet")

	_, err := pool.Exec(t.Context(), "INSERT INTO reqlock_shop.charges (order_id) VALUES (1)")
	require.NoError(t, err)
	assert.Equal(t, 401, deliver("wrong", refunded))
	assert.Equal(t, 200, deliver("secret", refunded))
	assert.Equal(t, 200, deliver("secret", refunded))

	assert.Equal(t, 200, deliver("secret", `{"id":"e2","type":"other","charge":1}`))
	assert.Equal(t, 400, deliver("secret", `{"id":"e3","charge":"x"}`))
	assert.Equal(t, 1, count(t, pool, "reqlock_shop.refunds"))
}

func TestCancelledRequestStillWaitsForTheStandby(t *testing.T) {
	db := pgtest.Start(t, "synchronous_standby_names=vanished", "synchronous_commit=local").URL("postgres")
	pool := pgtest.Pool(t, db)
	require.NoError(t, migrate(t.Context(), pool))

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	done := make(chan error, 1)
	go func() {
		done <- (&shop{pool: pool}).transact(ctx, func(tx pgx.Tx) error {
			_, err := tx.Exec(ctx, "SET LOCAL synchronous_commit = on; INSERT INTO reqlock_shop.charges (order_id) VALUES (1)")
			return err
		})
	}()
	const waiting = "pg_stat_activity WHERE wait_event = 'SyncRep'"
	require.Eventually(t, func() bool { return count(t, pool, waiting) == 1 }, testkit.LongTimeout, 10*time.Millisecond)

	cancel()
	pgtest.Exec(t, db, "SELECT pg_cancel_backend(pid) FROM "+waiting) // in place of the standby's reply
	require.NoError(t, <-done, "the context has cancelled the commit")
}

func TestStartErrorsHideThePassword(t *testing.T) {
	server := httptest.NewServer(nil)
	server.Close()
	closed := server.Listener.Addr().String()
	shop := proctest.Build(t, "github.com/reqlock/reqlock/examples/shop")

	// If pgx finds no address in a value, it uses these variables.
	db, err := pgx.ParseConfig(pgtest.Database(t))
	require.NoError(t, err)
	t.Setenv("PGHOST", db.Host)
	t.Setenv("PGPORT", strconv.Itoa(int(db.Port)))
	t.Setenv("PGUSER", db.User)
	t.Setenv("PGPASSWORD", db.Password)
	t.Setenv("PGDATABASE", db.Database)

	for _, args := range [][]string{
		{"-db", "postgres://user:a@secret@" + closed + "/shop"},
		{"-db", "postgres://user:a@" + closed + "/secret@" + closed + "/shop"},
		{"-db", "postgres://user:secret"},
		{"-db", "postgres://user%3Asecret@" + closed + "/shop?sslmode=requir"},
		{"-db", "postgres://user:secret%zz@" + closed + "/shop"},
		{"-db", "postgresql+asyncpg://user:secret@" + closed + "/shop?sslmode=disable"},
		{"-db", "host=localhost;password=secret"},
		{"-db", "password=a secret"},
		{"-db", "user=shop", "password=secret"},
	} {
		p := proctest.Start(t, exec.Command(shop, args...))
		assert.NotZero(t, p.ExitCode())
		assert.Contains(t, p.Output(), "-db")
		assert.NotContains(t, p.Output(), "secret")
	}

	for _, password := range []string{"secret", "secret%40secret", "secret!$&'()*+,;=~secret"} {
		p := proctest.Start(t, exec.Command(shop, "-db", "postgres://user:"+password+"@"+closed+"/shop?sslmode=verify-full&sslrootcert=missing.pem"))
		assert.NotZero(t, p.ExitCode())
		assert.Contains(t, p.Output(), "open missing.pem")
		assert.NotContains(t, p.Output(), "secret")
	}
}

func TestSilentCommitEndsAfterAMinute(t *testing.T) {
	db := pgtest.Database(t)

	synctest.Test(t, func(t *testing.T) {
		pool := pgtest.Pool(t, db, func(c *pgxpool.Config) { c.ConnConfig.DialFunc = new(pgtest.SilentCommit).Dial })
		s := &shop{pool: pool}

		result := make(chan error, 1)
		go func() { result <- s.transact(t.Context(), func(pgx.Tx) error { return nil }) }()

		time.Sleep(time.Minute + time.Second)
		require.Len(t, result, 1)
		assert.ErrorIs(t, <-result, context.DeadlineExceeded)
	})
}
