//go:build full && !premerge

package docstest_test

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/http"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/preset"
)

// These tests use the client options of docs/operation/redis.md and docs/operation/postgres.md.
// In each test, a machine of the store goes silent, and another machine takes over.

// recoveryLimit is the time after a takeover within which requests must succeed.
const recoveryLimit = 5 * time.Second

func TestSentinelSampleSurvivesASilentMachine(t *testing.T) {
	t.Parallel()

	topology := redistest.StartSentinel(t)
	master, sentinels := topology.Master(), topology.Sentinels()
	// Only one of the remaining sentinels can start an election, so the votes cannot be tied.
	require.NoError(t, sentinels[1].Client().Do(t.Context(), "sentinel", "set", topology.Name(), "quorum", 3).Err())

	var dialer redistest.Dialer
	sample, _ := sampleOptions(t)
	connect := func() redis.UniversalClient {
		return topology.Client(func(o *redis.FailoverOptions) {
			o.SentinelAddrs = []string{sentinels[0].Addr()} // go-redis uses this one, and discovers the others
			o.DialTimeout = sample.DialTimeout
			o.ReadTimeout = sample.ReadTimeout
			o.DialerRetries = sample.DialerRetries
			o.MaxRetries = cmp.Or(sample.MaxRetries, -1) // a client's options show -1 as 0
			o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
				ctx, cancel := context.WithTimeout(ctx, sample.DialTimeout) // as in the default dialer
				defer cancel()
				return dialer.Dial(ctx, network, addr)
			}
		})
	}
	pods := startPaymentPods(t, redisLockers(t, 1, connect))
	awaitReplicas(t, master, "marker", 2)

	for _, srv := range []*redistest.Server{master, sentinels[0]} {
		dialer.Silence(srv.Addr())
		srv.Pause()
	}
	topology.AwaitMaster(master)

	pods.assertNewPaymentsSucceed(recoveryLimit)
	pods.assertRunningPaymentsSucceed()
}

// Both hosts lead to one server, so the second host takes over immediately and has all data.
func TestPostgresSampleSurvivesASilentFirstHost(t *testing.T) {
	t.Parallel()

	server := pgtest.Start(t)
	first := redistest.NewProxy(t, server.Addr())
	url := strings.Replace(server.URL("postgres"), server.Addr(), first.Addr()+","+server.Addr(), 1)
	parameters := regexp.MustCompile(`target_session_attrs=[\w&=-]+`).FindString(read(t, postgresPage))

	var dialer redistest.Dialer
	pool := pgtest.Pool(t, url+"&"+parameters, func(c *pgxpool.Config) { c.ConnConfig.DialFunc = dialer.Dial })
	require.NoError(t, pglock.Migrate(t.Context(), pool))
	locks, err := pglock.New(pool)
	closeAfterTest(t, locks, err)
	pods := startPaymentPods(t, map[string]lock.Locker{"pglock": locks})

	dialer.Silence(first.Addr())
	first.BlackHole(true)
	pods.sendPaymentsDuringOutage()
	time.Sleep(pool.Config().ConnConfig.ConnectTimeout)

	pods.assertNewPaymentsSucceed(recoveryLimit)
	pods.assertRunningPaymentsSucceed()
}

const postgresPage = "../../../docs/operation/postgres.md"

// sampleOptions returns the options of the manual's Sentinel and Cluster clients.
func sampleOptions(t *testing.T) (*redis.Options, *redis.ClusterOptions) {
	single, sentinel, cluster := sampleClients()
	for _, client := range []redis.UniversalClient{single, sentinel, cluster} {
		require.NoError(t, client.Close())
	}
	return sentinel.Options(), cluster.Options()
}

// awaitReplicas writes key, and waits until n replicas have that write and all earlier ones.
func awaitReplicas(t *testing.T, master *redistest.Server, key string, n int) {
	conn := master.Client().Conn()
	defer conn.Close()
	require.NoError(t, conn.Set(t.Context(), key, "", 0).Err())
	replicas, err := conn.Wait(t.Context(), n, testkit.LongTimeout).Result()
	require.NoError(t, err)
	require.EqualValues(t, n, replicas)
}

// ordersPerPod is large enough that each pod has keys on each shard of a Cluster.
const ordersPerPod = 12

// paymentPods serves preset.Payments on several Lockers.
type paymentPods struct {
	t        *testing.T
	routers  map[string]http.Handler // by the name of the Locker
	started  time.Time               // the time at which all long payments were running
	finish   context.CancelFunc      // ends the long payments
	requests sync.WaitGroup          // all requests in the background
}

// startPaymentPods returns when each pod runs ordersPerPod long payments.
func startPaymentPods(t *testing.T, lockers map[string]lock.Locker) *paymentPods {
	finished, finish := context.WithCancel(t.Context())
	p := &paymentPods{t: t, routers: make(map[string]http.Handler), finish: finish}
	t.Cleanup(p.requests.Wait)

	running := make(chan struct{}, len(lockers)*ordersPerPod)
	longPayment := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		running <- struct{}{}
		select {
		case <-finished.Done():
			w.WriteHeader(http.StatusCreated)
		case <-r.Context().Done():
		}
	})
	for name, locks := range lockers {
		guard, err := preset.Payments(locks, preset.PaymentsConfig{User: keyfuncs.Const("ann"), Resource: keyfuncs.Path})
		require.NoError(t, err)
		mux := http.NewServeMux()
		mux.Handle("/long/", httplock.Wrap(guard)(longPayment))
		mux.Handle("/", httplock.Wrap(guard)(respondWith(http.StatusCreated)))
		p.routers[name] = mux
	}

	// A first connection can take seconds on a busy machine, and that time would count towards a lease.
	p.send(&p.requests, "first", p.assertCreated)
	p.requests.Wait()

	p.send(&p.requests, "long", p.assertCreated)
	for range cap(running) {
		select {
		case <-running:
		case <-time.After(testkit.LongTimeout):
			require.FailNow(t, "a long payment has not started")
		}
	}
	p.started = time.Now()
	return p
}

// send starts ordersPerPod payments on each pod, and passes each status to check.
func (p *paymentPods) send(requests *sync.WaitGroup, kind string, check func(path string, status int)) {
	for name, router := range p.routers {
		for order := range ordersPerPod {
			path := fmt.Sprintf("/%s/%s/%d", kind, name, order)
			requests.Go(func() { check(path, call(router, "POST "+path, sitetest.Set("Idempotency-Key", path)).Code) })
		}
	}
}

func (p *paymentPods) assertCreated(path string, status int) {
	assert.Equal(p.t, http.StatusCreated, status, path)
}

// sendPaymentsDuringOutage starts payments that can succeed or fail.
func (p *paymentPods) sendPaymentsDuringOutage() { p.send(&p.requests, "outage", func(string, int) {}) }

// assertNewPaymentsSucceed sends each payment once. The preset waits for the end of a short outage.
func (p *paymentPods) assertNewPaymentsSucceed(limit time.Duration) {
	watch := testkit.StartStopwatch()
	var requests sync.WaitGroup
	p.send(&requests, "new", p.assertCreated)
	requests.Wait()

	elapsed := watch.Stop()
	p.t.Logf("the new payments took %v", elapsed)
	assert.Less(p.t, elapsed, limit)
}

// assertRunningPaymentsSucceed ends the long payments after a time that needs a renewal.
func (p *paymentPods) assertRunningPaymentsSucceed() {
	time.Sleep(lock.DefaultTTL - time.Since(p.started))
	p.finish()
	p.requests.Wait()
}
