//go:build full

package pglock_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/lock"
)

func TestTimeoutOfANewCallKeepsTheConnectionOfRenewals(t *testing.T) {
	t.Parallel()

	url := pgtest.Database(t)
	admin := migrated(t, url)
	template, proxy := proxied(t, url)

	var slow atomic.Bool
	l := open(t, pgtest.Pool(t, template.Config().ConnString(), func(c *pgxpool.Config) {
		c.BeforeConnect = func(context.Context, *pgx.ConnConfig) error {
			if slow.Load() {
				return errors.New("a login would take longer than the lease")
			}
			return nil
		}
	}), defaultTimeout)

	awaitAvailable(t, l)
	lease, err := l.Acquire(t.Context(), "held", lock.Options{})
	require.NoError(t, err)
	execSQL(t, admin, "DELETE FROM reqlock_locks WHERE key <> 'held'")
	awaitRenewal(t, admin)

	slow.Store(true)
	proxy.Delay(time.Second)
	_, err = l.Acquire(t.Context(), "new", lock.Options{})
	require.ErrorIs(t, err, lock.ErrUnavailable)
	awaitCount(t, admin, "reqlock_locks WHERE key = 'held' AND expires_at > acquired_at + interval '15s'", 1)
	require.NoError(t, context.Cause(lease.Context()))
}
