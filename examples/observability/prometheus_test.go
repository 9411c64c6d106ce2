//go:build full && soak

package observability_test

import (
	"crypto/rand"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

// These tests use the rules unchanged, so an alert takes up to two minutes to fire.

func TestContentionFiresItsAlertAndFillsTheDashboard(t *testing.T) {
	t.Parallel()
	d := deploy(t, "-policy=reject", "-model-delay=100ms", "-upstream-slots=8")
	for _, addr := range d.addrs {
		d.keepSending(addr, func() string { return "shared" })
	}
	d.awaitAlert("ReqlockHighContention")

	variables := strings.NewReplacer("$job", ".*", "$route", ".*", "$__rate_interval", "1m")
	queries := gjson.Get(read(t, "dashboard.json"), "panels.#.targets.#.expr|@flatten").Array()
	require.NotEmpty(t, queries)
	for _, query := range queries {
		d.await("(" + variables.Replace(query.Str) + ") >= 0") // NaN does not count as data
	}
}

func TestSlowRedisFiresItsAlert(t *testing.T) {
	t.Parallel()
	d := deploy(t, "-model-delay=0")
	for i := range 6 {
		d.keepSending(d.addrs[i%2], func() string { return "shared" })
	}
	d.await("sum(reqlock_wait_seconds_count) > 100 and absent(ALERTS)")
	// A round trip of 500 ms would be an outage. Shorter ones add up in a key's queue.
	d.redis.Delay(150 * time.Millisecond) // in each direction
	d.awaitAlert("ReqlockSlowAcquire")
}

func TestUnreachableRedisFiresItsAlertUntilItReturns(t *testing.T) {
	t.Parallel()
	d := deploy(t, "-model-delay=0")
	d.redis.Refuse(true)
	d.redis.CutAll()
	d.keepSending(d.addrs[0], rand.Text)
	d.awaitAlert("ReqlockBackendDown")
	d.redis.Refuse(false)
	d.await(`absent(ALERTS{alertname="ReqlockBackendDown"})`)
}

func TestKilledPodFiresItsAlert(t *testing.T) {
	t.Parallel()
	for _, locker := range []string{"redislock", "redsynclock"} {
		t.Run(locker, func(t *testing.T) {
			d := deploy(t, "-locker="+locker, "-model-delay=10s")
			for range 15 {
				d.keepSending(d.addrs[0], rand.Text)
			}
			d.await("sum(reqlock_held) == 15")

			d.pods[0].Kill()
			d.awaitAlert("ReqlockLeasesExpiring")
			d.await("sum(reqlock_leases_expired_total) == 15")
		})
	}
}

// A deployment is two chat servers, their Redis, and a Prometheus that scrapes both.
type deployment struct {
	t          *testing.T
	redis      *redistest.Proxy
	pods       []*proctest.Process
	addrs      []string
	prometheus string // host and port
}

var loopbackAddr = regexp.MustCompile(`127\.0\.0\.1:\d+`)

func deploy(t *testing.T, flags ...string) *deployment {
	prometheus := testkit.Program(t, "prometheus", install)
	chatserver := proctest.Build(t, "github.com/reqlock/reqlock/examples/chatserver")
	d := &deployment{t: t, redis: redistest.NewProxy(t, redistest.Start(t, "notify-keyspace-events Ex").Addr())}
	flags = append(flags, "-listen=127.0.0.1:0", "-redis="+d.redis.Addr())
	for range 2 {
		pod := proctest.Start(t, exec.Command(chatserver, flags...))
		d.pods = append(d.pods, pod)
		d.addrs = append(d.addrs, loopbackAddr.FindString(pod.WaitFor("chatserver: open")))
	}

	cmd := exec.Command(prometheus, "--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address=127.0.0.1:0")
	cmd.Dir = t.TempDir()
	for _, name := range []string{"prometheus.yml", "alerts.yml"} {
		text := loopbackAddr.ReplaceAllString(read(t, name), strings.Join(d.addrs, `", "`))
		require.NoError(t, os.WriteFile(filepath.Join(cmd.Dir, name), []byte(text), 0o600))
	}
	d.prometheus = loopbackAddr.FindString(proctest.Start(t, cmd).WaitFor(`"Listening on"`))
	d.await("sum(up) == 2 and absent(ALERTS)")
	return d
}

// keepSending sends one chat request after another until the test ends.
func (d *deployment) keepSending(addr string, session func() string) {
	var sender sync.WaitGroup
	d.t.Cleanup(sender.Wait)
	untilTestEnds := func(r *http.Request) { *r = *r.WithContext(d.t.Context()) }
	sender.Go(func() {
		for ; d.t.Context().Err() == nil; time.Sleep(200 * time.Millisecond) {
			body := fmt.Sprintf(`{"model":"reqlock-demo","messages":[{"role":"user","content":%q}]}`, rand.Text())
			// Failures are part of each scenario.
			sitetest.Post(http.DefaultClient, "http://"+addr+"/v1/chat/completions", sitetest.Body(body), sitetest.Set(chatapi.SessionHeader, session()), untilTestEnds)
		}
	})
}

func (d *deployment) awaitAlert(name string) {
	d.t.Helper()
	d.await(fmt.Sprintf(`ALERTS{alertname=%q, alertstate="firing"}`, name))
}

// await waits until query returns a series.
func (d *deployment) await(query string) {
	d.t.Helper()
	require.EventuallyWithT(d.t, func(c *assert.CollectT) {
		reply := sitetest.Post(http.DefaultClient, "http://"+d.prometheus+"/api/v1/query?query="+url.QueryEscape(query))
		require.NoError(c, reply.Err)
		require.NotEmpty(c, gjson.Get(reply.Text, "data.result").Array(), reply.Text)
	}, 3*time.Minute, time.Second, query)
}

func read(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(name)
	require.NoError(t, err)
	return string(text)
}
