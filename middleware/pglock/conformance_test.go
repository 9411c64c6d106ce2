package pglock_test

import (
	"crypto/rand"
	"strings"
	"testing"
	"time"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/inspecttest"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/locktest"
	"github.com/reqlock/reqlock/middleware/pglock"
)

func TestConformance(t *testing.T) {
	t.Run("direct", func(t *testing.T) { testConformance(t, pgtest.Database) })
	if testkit.Full {
		t.Run("pgbouncer", func(t *testing.T) {
			testConformance(t, func(t testing.TB) string { return pgtest.Bouncer(t, pgtest.Database(t)) })
		})
	}
}

func testConformance(t *testing.T, database func(testing.TB) string) {
	if testkit.Isolate(t) {
		return
	}
	url := database(t)
	guardtest.Conformance(t, func(t *testing.T) locktest.Fixture {
		name := rand.Text()
		schema := pglock.WithSchema(name)
		direct := migrated(t, url, schema)
		pool, proxy := proxied(t, url)
		timeout := longTimeout
		if strings.Contains(t.Name(), "backend") && strings.Contains(t.Name(), "away") {
			timeout = defaultTimeout // these cases expect an error within a second
		}
		l, peer := open(t, pool, schema, timeout), open(t, direct, schema)
		// On a busy machine, a login can take longer than the short TTLs of the cases.
		awaitAvailable(t, l)
		awaitAvailable(t, peer)
		return locktest.Fixture{
			Locker:    l,
			Peer:      peer,
			MinTTL:    1500 * time.Millisecond,
			LocalWork: true,
			Lose: func(key string) {
				execSQL(t, direct, `DELETE FROM "`+name+`".reqlock_locks WHERE key = $1`, []byte(key))
			},
			Break: func() { proxy.BlackHole(true) },
			Heal:  func() { proxy.BlackHole(false) },
		}
	})
}

func TestInspector(t *testing.T) {
	t.Parallel()
	pool := migrated(t, pgtest.Database(t))
	inspecttest.Run(t, open(t, pool), open(t, pool))
}

func TestFairnessBehindPgBouncer(t *testing.T) {
	t.Parallel()
	pool := migrated(t, pgtest.Bouncer(t, pgtest.Database(t)))
	guardtest.Fairness(t, open(t, pool), open(t, pool))
}
