package peers_test

import (
	"fmt"
	"net/url"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/zktest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/zklock"
)

var sequences = []guardtest.Sequence{
	{Requests: 3, Gap: 150 * time.Millisecond, Hold: 400 * time.Millisecond},
	{Requests: 4, Gap: 150 * time.Millisecond, Hold: 250 * time.Millisecond},
	{Requests: 4, Gap: 150 * time.Millisecond, Hold: 700 * time.Millisecond},
	{Requests: 4, Gap: 150 * time.Millisecond, Hold: 3 * time.Second},
	{Requests: 4, Gap: 50 * time.Millisecond, Hold: 120 * time.Millisecond},
	{Requests: 4, Gap: 30 * time.Millisecond, Hold: 60 * time.Millisecond},
}

// BenchmarkOrder counts the sequences of overlapping requests that run out of order on three pods.
func BenchmarkOrder(b *testing.B) {
	var masters []redis.UniversalClient
	for _, srv := range redistest.StartMasters(b, 3) {
		masters = append(masters, srv.Client())
	}
	database := pgtest.Start(b, "fsync=on").URL("postgres")
	require.NoError(b, pglock.Migrate(b.Context(), pgtest.Pool(b, database)))
	zookeeper := zktest.Start(b)

	for _, kind := range []struct {
		name string
		open func() (lock.Locker, error)
	}{
		{"redsynclock", func() (lock.Locker, error) { return redsynclock.New(masters[0]) }},
		{"redsynclock_quorum", func() (lock.Locker, error) { return redsynclock.NewQuorum(masters) }},
		{"redislock", func() (lock.Locker, error) { return redislock.New(masters[0]) }},
		{"redislock_quorum", func() (lock.Locker, error) { return redislock.NewQuorum(masters) }},
		{"pglock", func() (lock.Locker, error) { return pglock.New(pgtest.Pool(b, database)) }},
		{"zklock", func() (lock.Locker, error) { return zklock.New([]string{zookeeper.Addr()}) }},
	} {
		b.Run(kind.name, func(b *testing.B) {
			pods := [3]lock.Locker{connect(b, kind.open), connect(b, kind.open), connect(b, kind.open)}
			for _, s := range sequences {
				b.Run(fmt.Sprintf("requests=%d,gap=%v,hold=%v", s.Requests, s.Gap, s.Hold), func(b *testing.B) {
					reordered := 0
					for b.Loop() {
						reordered += s.CountReordered(b, pods)
					}
					b.ReportMetric(0, "ns/op")
					b.ReportMetric(float64(reordered)/float64(b.N), "reordered/81")
				})
			}
		})
	}
}

// BenchmarkPage counts the pages that get a 429, although their parallel requests fit the default
// wait. A proxy adds 5 ms to each round trip.
//
// It is a check against regressions, and must report 0 of 48 pages. Keeping the order takes time,
// because the key is idle during each hand-off to another process. Without any idle time, the last
// of nine requests would start after 2.4 s of its wait of 3 s.
func BenchmarkPage(b *testing.B) {
	distant := func(addr string) string {
		proxy := redistest.NewProxy(b, addr)
		proxy.Delay(2500 * time.Microsecond)
		return proxy.Addr()
	}

	client := redis.NewClient(&redis.Options{Addr: distant(redistest.Start(b).Addr())})
	b.Cleanup(func() { _ = client.Close() })

	database, err := url.Parse(pgtest.Start(b, "fsync=on").URL("postgres"))
	require.NoError(b, err)
	database.Host = distant(database.Host)
	pool := pgtest.Pool(b, database.String())
	require.NoError(b, pglock.Migrate(b.Context(), pool))

	page := guardtest.Burst{Requests: 9, Hold: 300 * time.Millisecond, Wait: 3 * time.Second}
	for _, kind := range []struct {
		name string
		open func() (lock.Locker, error)
	}{
		{"redsynclock", func() (lock.Locker, error) { return redsynclock.New(client) }},
		{"pglock", func() (lock.Locker, error) { return pglock.New(pool) }},
	} {
		b.Run(kind.name, func(b *testing.B) {
			pods := [3]lock.Locker{connect(b, kind.open), connect(b, kind.open), connect(b, kind.open)}

			rejected := 0
			for b.Loop() {
				rejected += page.CountRejected(b, pods, 48)
			}

			b.ReportMetric(0, "ns/op")
			b.ReportMetric(float64(rejected)/float64(b.N), "rejected/48")
		})
	}
}
