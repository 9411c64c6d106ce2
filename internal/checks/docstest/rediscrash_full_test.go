//go:build full

package docstest_test

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// These tests run Redis with the server settings of docs/operation/redis.md.

const redisPage = "../../../docs/operation/redis.md"

// redisPatience is the limit of a wait for Redis, and redisPoll is the pause between two checks.
const redisPatience, redisPoll = time.Minute, 20 * time.Millisecond

func TestDocumentedSettingsKeepFinishedWorkAfterACrash(t *testing.T) {
	t.Parallel()

	t.Run("one server", func(t *testing.T) {
		t.Parallel()
		server := redistest.Start(t, documentedSettings(t, false)...)
		assertWorkSurvivesACrash(t, server, func() redis.UniversalClient {
			client := redis.NewClient(&redis.Options{Addr: server.Addr()})
			closeAfterTest(t, client, nil)
			return client
		})
	})

	t.Run("a master that restarts before a failover", func(t *testing.T) {
		t.Parallel()
		topology := redistest.StartSentinel(t, documentedSettings(t, true)...)
		preventAutomaticFailovers(t, topology)
		assertWorkSurvivesACrash(t, topology.Master(), func() redis.UniversalClient { return topology.Client() })
	})
}

// assertWorkSurvivesACrash finishes work on both Lockers, kills and restarts master, and repeats the work.
func assertWorkSurvivesACrash(t *testing.T, master *redistest.Server, connect func() redis.UniversalClient) {
	const orders = 50
	pods := startCountingPods(t, connect)
	work := func() {
		for _, pod := range pods {
			for order := range orders {
				pod.pay(order)
				pod.deliver(order)
				pod.runJob(order)
			}
		}
	}
	work()

	// A slow disk makes Redis postpone its writes, which is a limit that the page states.
	require.Eventually(t, func() bool {
		postponed := master.Client().InfoMap(t.Context(), "persistence").Item("Persistence", "aof_buffer_length")
		return postponed == "" || postponed == "0"
	}, redisPatience, redisPoll)
	master.Restart()

	for _, pod := range pods {
		assert.EqualValues(t, orders, pod.quotaUsed(), "the quota of %s", pod.name)
	}
	work()
	for _, pod := range pods {
		pod.assertNothingRanTwice()
	}
}

// redisBlocks returns the code blocks of one language in a section of the page.
func redisBlocks(t *testing.T, heading, language string) (blocks []string) {
	_, section, found := strings.Cut(read(t, redisPage), "# "+heading+"\n")
	require.True(t, found, heading)
	section, _, _ = strings.Cut(section, "\n##")

	for _, rest := range strings.Split(section, "```"+language+"\n")[1:] {
		block, _, _ := strings.Cut(rest, "```")
		blocks = append(blocks, block)
	}
	require.NotEmpty(t, blocks, heading)
	return blocks
}

// documentedSettings returns the page's lines of redis.conf. Without replicas, it omits the optional ones.
func documentedSettings(t *testing.T, replicas bool) []string {
	settings := redisBlocks(t, "Server settings", "text")[0]
	if !replicas {
		settings, _, _ = strings.Cut(settings, "# Only with")
	}

	// These lines restore the defaults of Redis that redistest changes.
	return []string{"save 3600 1 300 100 60 10000", "appendfsync everysec", "repl-diskless-sync-delay 5", settings}
}

// preventAutomaticFailovers keeps the sentinels from replacing a server that is slow or restarts.
func preventAutomaticFailovers(t *testing.T, topology *redistest.Sentinel) {
	setOnSentinels(t, topology, "down-after-milliseconds", redisPatience)
}

func setOnSentinels(t *testing.T, topology *redistest.Sentinel, option string, d time.Duration) {
	for _, sentinel := range topology.Sentinels() {
		require.NoError(t, sentinel.Client().Do(t.Context(), "sentinel", "set", topology.Name(), option, d.Milliseconds()).Err())
	}
}

var paymentsPerDay = quota.Requests(100_000, 24*time.Hour)

// A countingPod serves payments with a quota, webhooks and jobs, and counts how often each one runs.
// Its methods retry like a client, until they succeed.
type countingPod struct {
	t      *testing.T
	name   string // the name of the Locker, which is also a part of each key
	routes *http.ServeMux
	runner *once.Runner
	budget *quota.Budget

	mu   sync.Mutex
	runs map[string]int // by the path of the request, or the ID of the job
}

// startCountingPods returns one pod for each of the two Redis Lockers.
func startCountingPods(t *testing.T, connect func() redis.UniversalClient) (pods []*countingPod) {
	for name, locks := range redisLockers(t, 1, connect) {
		pods = append(pods, newCountingPod(t, name, locks))
	}
	return pods
}

func newCountingPod(t *testing.T, name string, locks lock.Locker) *countingPod {
	user := keyfuncs.Const(name)
	limits := func(*http.Request) []quota.Limit { return []quota.Limit{paymentsPerDay} }
	budget, err := quota.For(locks, []quota.Scope{{Subject: user, Limits: limits}})
	require.NoError(t, err)
	payments, err := preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: keyfuncs.Path}, middleware.WithQuota(budget))
	require.NoError(t, err)

	verify := func(*http.Request, []byte) error { return nil }
	webhooks, err := preset.Webhook(locks, preset.WebhookConfig{Source: "provider", EventID: keyfuncs.Path, Verify: verify})
	require.NoError(t, err)

	runner, err := once.New(locks, name, time.Hour)
	require.NoError(t, err)

	p := &countingPod{t: t, name: name, routes: http.NewServeMux(), runner: runner, budget: budget, runs: make(map[string]int)}
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		p.count(r.URL.Path)
		w.WriteHeader(http.StatusCreated)
	})
	p.routes.Handle("/payments/", httplock.Wrap(payments)(handler))
	p.routes.Handle("/webhooks/", httplock.Wrap(webhooks)(handler))
	return p
}

func (p *countingPod) count(work string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.runs[work]++
}

func (p *countingPod) pay(order int)     { p.post("payments", order) }
func (p *countingPod) deliver(event int) { p.post("webhooks", event) }

func (p *countingPod) post(route string, id int) {
	path := fmt.Sprintf("/%s/%s/%d", route, p.name, id)
	p.retry(func() error {
		response := call(p.routes, "POST "+path, sitetest.Set("Idempotency-Key", path))
		if response.Code != http.StatusCreated {
			return fmt.Errorf("%s: %d %s", path, response.Code, response.Body)
		}
		return nil
	})
}

func (p *countingPod) runJob(number int) {
	id := fmt.Sprint("job ", number)
	p.retry(func() error {
		_, _, err := once.Do(p.t.Context(), p.runner, id, func(context.Context) (string, error) {
			p.count(id)
			return "done", nil
		})
		return err
	})
}

func (p *countingPod) quotaUsed() int64 {
	var balance quota.Balance
	p.retry(func() (err error) {
		balance, err = p.budget.Balance(p.t.Context(), quota.Account{Subject: p.name}, paymentsPerDay)
		return err
	})
	return balance.Used
}

// retry calls attempt until it succeeds. It can run on any goroutine.
func (p *countingPod) retry(attempt func() error) {
	deadline := time.Now().Add(redisPatience)
	for {
		err := attempt()
		if err == nil {
			return
		}
		if time.Now().After(deadline) || p.t.Failed() {
			p.t.Error(err)
			return
		}
		time.Sleep(redisPoll)
	}
}

func (p *countingPod) assertNothingRanTwice() {
	p.mu.Lock()
	defer p.mu.Unlock()

	var repeated []string
	for work, runs := range p.runs {
		if runs > 1 {
			repeated = append(repeated, work)
		}
	}
	assert.Empty(p.t, repeated, "%d of %d ran twice on %s", len(repeated), len(p.runs), p.name)
}

// redisLockers returns one redislock and n redsynclocks by name. Each has its own client.
func redisLockers(t *testing.T, n int, connect func() redis.UniversalClient) map[string]lock.Locker {
	queued, err := redislock.New(connect(), redislock.WithRestartGrace(0)) // the servers have just started
	closeAfterTest(t, queued, err)
	lockers := map[string]lock.Locker{"redislock": queued}

	for i := range n {
		plain, err := redsynclock.New(connect())
		closeAfterTest(t, plain, err)
		lockers[fmt.Sprint("redsynclock", i)] = plain
	}
	return lockers
}
