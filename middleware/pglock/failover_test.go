package pglock_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/pgserver"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/preset"
)

// A pair is a primary and a standby behind one host name. The standby has the tables, and lags
// behind all later writes.
type pair struct {
	t                *testing.T
	primary, standby *pgserver.Server
	machine          *redistest.Proxy // the primary's machine
	name             *redistest.Proxy // the host name of the pods' URL
}

func startPair(t *testing.T) *pair {
	primary := pgtest.Start(t)
	migrated(t, primary.URL("postgres")).Close()
	primary.Stop()

	standby, err := primary.Clone()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, standby.Close()) })
	require.NoError(t, primary.Start())
	startAsStandby(t, standby)

	machine := redistest.NewProxy(t, primary.Addr())
	return &pair{t: t, primary: primary, standby: standby, machine: machine, name: redistest.NewProxy(t, machine.Addr())}
}

func startAsStandby(t *testing.T, srv *pgserver.Server) {
	require.NoError(t, os.WriteFile(filepath.Join(srv.DataDir(), "standby.signal"), nil, 0o644))
	require.NoError(t, srv.Start("wal_retrieve_retry_interval=50ms"))
}

func (p *pair) url() string {
	return strings.Replace(p.primary.URL("postgres"), p.primary.Addr(), p.name.Addr(), 1)
}

// promote makes the standby a primary, and moves the host name to it.
func (p *pair) promote() {
	pgtest.Exec(p.t, p.standby.URL("postgres"), "SELECT pg_promote()")
	p.name.MoveTo(p.standby.Addr())
}

func (p *pair) demote() {
	p.primary.Crash()
	startAsStandby(p.t, p.primary)
}

// payments returns a route under preset.Payments, with its own Locker.
func payments(t *testing.T, pool *pgxpool.Pool, charge func(context.Context) error, opts ...pglock.Option) http.Handler {
	config := preset.PaymentsConfig{User: keyfuncs.Const("ann"), Resource: keyfuncs.Header("Idempotency-Key")}
	guard, err := preset.Payments(open(t, pool, opts...), config, middleware.WithObserver(func(context.Context, lock.Event) {}))
	require.NoError(t, err)

	return httplock.Wrap(guard)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := charge(r.Context()); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		w.WriteHeader(http.StatusCreated)
	}))
}

// retry repeats a request like a client, until the guard's denial is no longer temporary.
func retry(t *testing.T, pod http.Handler, idempotencyKey string) *httptest.ResponseRecorder {
	t.Helper()
	for deadline := time.Now().Add(patience); ; time.Sleep(10 * time.Millisecond) {
		w := postTo(pod, idempotencyKey)
		isTemporary := w.Header().Get("Retry-After") != "" && !strings.Contains(w.Body.String(), "outcome_unknown")
		if !isTemporary {
			return w
		}
		require.True(t, time.Now().Before(deadline), w.Body)
	}
}

func TestRetryDoesNotRepeatAPaymentThatAFailoverHasLost(t *testing.T) {
	t.Parallel()
	for name, connect := range map[string]func(*pair) string{
		"directly":         (*pair).url,
		"behind PgBouncer": func(p *pair) string { return pgtest.Bouncer(p.t, p.url()) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			servers := startPair(t)
			url := connect(servers)
			var charges atomic.Int32
			charge := func(context.Context) error {
				charges.Add(1)
				return nil
			}
			idle := payments(t, pgtest.Pool(t, url), charge)
			other := payments(t, pgtest.Pool(t, url), charge)

			require.Equal(t, http.StatusCreated, postTo(idle, "lost").Code)
			requireReplay(t, postTo(other, "lost"))

			servers.promote()
			servers.primary.Crash()

			require.Contains(t, retry(t, other, "lost").Body.String(), "outcome_unknown")
			require.Contains(t, retry(t, idle, "lost").Body.String(), "outcome_unknown")
			require.Equal(t, http.StatusCreated, postTo(other, "new").Code)
			require.EqualValues(t, 2, charges.Load())
		})
	}
}

func TestHandlersReachTheNewPrimary(t *testing.T) {
	t.Parallel()
	for name, fail := range map[string]func(*pair, *pgxpool.Pool){
		"the primary's machine is silent": func(p *pair, _ *pgxpool.Pool) { p.machine.BlackHole(true) },
		"the primary returns as a standby": func(p *pair, application *pgxpool.Pool) {
			p.demote()
			hasReconnected := func() bool { return application.Ping(p.t.Context()) == nil }
			require.Eventually(p.t, hasReconnected, patience, 10*time.Millisecond)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			servers := startPair(t)
			application := pgtest.Pool(t, servers.url())
			t.Cleanup(servers.name.CutAll) // Closing the pool would wait for the silent connections.
			write := func(ctx context.Context) error {
				ctx, cancel := context.WithTimeout(ctx, patience)
				defer cancel()
				_, err := application.Exec(ctx, "SELECT pg_current_xact_id()") // fails on a standby
				return err
			}
			pod := payments(t, application, write, defaultTimeout)
			require.Equal(t, http.StatusCreated, retry(t, pod, "before").Code)

			fail(servers, application)
			servers.promote()

			w := retry(t, pod, "after")
			require.Equal(t, http.StatusCreated, w.Code, w.Body)
		})
	}
}
