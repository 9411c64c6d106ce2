package examples_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

func TestSamplesWorkTogetherBehindNginx(t *testing.T) {
	t.Parallel()
	d := deploySamples(t)

	t.Run("the inspector refuses the proxy's clients", func(t *testing.T) {
		direct := sitetest.Read(d.client.Get("http://" + d.pods[0].addr + "/debug/locks"))
		require.NoError(t, direct.Err)
		assert.Equal(t, http.StatusOK, direct.StatusCode)

		proxied := sitetest.Read(d.client.Get(d.url + "/debug/locks"))
		require.NoError(t, proxied.Err)
		assert.Equal(t, http.StatusForbidden, proxied.StatusCode)
	})

	t.Run("a client's key is its own address", func(t *testing.T) {
		if runtime.GOOS != "linux" {
			t.Skip("only Linux has a second loopback address by default")
		}
		dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP("127.0.0.2")}}
		client := &http.Client{Transport: &http.Transport{DialContext: dialer.DialContext, DisableKeepAlives: true}}

		assert.Equal(t, "127.0.0.2", sitetest.Post(client, d.url+"/address").Text)
		assert.Equal(t, "127.0.0.2", sitetest.Post(client, d.url+"/address", sitetest.Set("X-Forwarded-For", "192.0.2.1")).Text)
	})

	// Restart one pod after the other. Each step happens while payments and exports run.
	for _, p := range d.pods {
		d.underLoad(func() {
			p.Terminate()
			waitUntil(t, func() bool { return !p.accepts() })
		})
		require.Zero(t, p.ExitCode())

		d.underLoad(func() {
			p.Restart()
			waitUntil(t, p.accepts)
		})
	}

	for _, p := range d.pods {
		p.Terminate()
		require.Zero(t, p.ExitCode())
	}
	assert.ElementsMatch(t, slices.Concat(d.orders, d.exports), d.provider.called(), "each charge and export must start once")
	assert.ElementsMatch(t, d.orders, d.selectIDs("SELECT id::text FROM orders WHERE paid"))
	assert.ElementsMatch(t, d.exports, d.selectIDs("SELECT id FROM exports"), "each accepted export must finish")
}

// A deployment is two pods of testdata/service.go behind the manual's nginx.
type deployment struct {
	t        *testing.T
	url      string
	client   *http.Client
	pods     [2]pod
	db       *pgxpool.Pool
	provider heldProvider

	orders  []string // IDs of the orders that clients have paid
	exports []string // IDs of the users whose export was accepted
}

func deploySamples(t *testing.T) *deployment {
	database := pgtest.Database(t)
	pgtest.Exec(t, database, "CREATE TABLE orders (id bigint, paid boolean DEFAULT false, declines int DEFAULT 0)")
	pgtest.Exec(t, database, "CREATE TABLE exports (id text)")

	addr := redistest.FreeAddr(t)
	d := &deployment{t: t, url: "http://" + addr, db: pgtest.Pool(t, database)}
	d.client = &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: time.Minute}

	binary := buildSampleService(t)
	redis := redistest.Start(t)
	provider := serve(t, &d.provider)
	for i := range d.pods {
		d.pods[i] = startPod(t, binary, "DATABASE_URL="+database, "REDIS_ADDR="+redis.Addr(), "PROVIDER_URL="+provider.URL)
	}

	addresses := strings.NewReplacer("127.0.0.1:8080", addr, "127.0.0.1:8081", d.pods[0].addr, "127.0.0.1:8082", d.pods[1].addr)
	runNginx(t, addresses.Replace(sample(t, "operation/deployment.md", "nginx", "proxy_pass")))
	return d
}

// buildSampleService fills testdata/service.go with the manual's samples, and returns the path of the binary.
func buildSampleService(t *testing.T) string {
	marker := regexp.MustCompile(`// sample: (\S+) (.+)`)
	source := marker.ReplaceAllStringFunc(read(t, "testdata/service.go"), func(comment string) string {
		match := marker.FindStringSubmatch(comment)
		return sample(t, match[1], "go", match[2])
	})

	file := filepath.Join(t.TempDir(), "service.go")
	require.NoError(t, os.WriteFile(file, []byte(source), 0o600))
	return proctest.Build(t, file)
}

// sample returns the only code block of a page that contains text.
func sample(t *testing.T, page, language, text string) string {
	blocks := slices.DeleteFunc(codeBlocks(t, page, language), func(block string) bool { return !strings.Contains(block, text) })
	require.Len(t, blocks, 1, "blocks of %s with %q", page, text)
	return blocks[0]
}

// underLoad starts payments and exports, calls step while they run, and then clicks each button again.
// It returns when all clients have their responses. The exports are still running then.
//
// No client connects during step. A pod drops a connection that arrives just as its listener
// closes. In production, the preStop hook of docs/operation/deployment.md prevents that.
func (d *deployment) underLoad(step func()) {
	const clientsOfEachKind = 4 // The proxy alternates, so each kind reaches both pods.

	var clients sync.WaitGroup
	defer clients.Wait()
	d.provider.hold.Lock()
	defer d.provider.hold.Unlock()

	// On a double click, a browser drops its first request. A second tab does not.
	dropped, drop := context.WithCancel(d.t.Context())
	defer drop()
	var payments []string
	for _, router := range []string{"", "/gin"} {
		for _, ctx := range []context.Context{dropped, d.t.Context()} {
			for range clientsOfEachKind {
				route := router + "/orders/" + d.newOrder() + "/pay"
				payments = append(payments, route)
				d.startPayment(ctx, &clients, route)
			}
		}
	}

	var users []string
	for range clientsOfEachKind {
		user := fmt.Sprint("user-", len(d.exports))
		require.Equal(d.t, http.StatusAccepted, d.startExport(user))
		users = append(users, user)
		d.exports = append(d.exports, user)
	}
	for _, id := range slices.Concat(d.orders, users) {
		d.provider.awaitCall(d.t, id)
	}

	step()

	drop()
	for _, route := range payments {
		d.startPayment(d.t.Context(), &clients, route)
	}
	for _, user := range users {
		assert.Equal(d.t, http.StatusConflict, d.startExport(user))
	}
}

func (d *deployment) newOrder() (id string) {
	id = fmt.Sprint(len(d.orders))
	_, err := d.db.Exec(d.t.Context(), "INSERT INTO orders VALUES ($1, false)", id)
	require.NoError(d.t, err)

	d.orders = append(d.orders, id)
	return id
}

// startPayment sends a request, and waits until it has reached a pod. Its client must get the receipt, unless ctx ends.
func (d *deployment) startPayment(ctx context.Context, clients *sync.WaitGroup, route string) {
	arrivals := func() int { return strings.Count(d.pods[0].Output()+d.pods[1].Output(), "received "+route) }
	earlier := arrivals()

	clients.Go(func() {
		got := sitetest.Post(d.client, d.url+route, sitetest.Context(ctx))
		if ctx.Err() == nil && assert.NoError(d.t, got.Err, route) {
			assert.Equal(d.t, http.StatusOK, got.StatusCode, route)
			assert.Equal(d.t, "paid\n", got.Text, route)
		}
	})
	require.Eventually(d.t, func() bool { return arrivals() > earlier }, testkit.LongTimeout, time.Millisecond)
}

func (d *deployment) startExport(user string) (status int) {
	got := sitetest.Post(d.client, d.url+"/exports/"+user)
	require.NoError(d.t, got.Err)
	return got.StatusCode
}

func (d *deployment) selectIDs(query string) []string {
	rows, err := d.db.Query(d.t.Context(), query)
	require.NoError(d.t, err)

	ids, err := pgx.CollectRows(rows, pgx.RowTo[string])
	require.NoError(d.t, err)
	return ids
}

// A heldProvider records the ID of each charge and export.
type heldProvider struct {
	hold sync.RWMutex // locked by the test to delay all responses

	mu  sync.Mutex
	ids []string
}

func (p *heldProvider) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	p.mu.Lock()
	p.ids = append(p.ids, path.Base(r.URL.Path))
	p.mu.Unlock()

	p.hold.RLock()
	defer p.hold.RUnlock()
	w.WriteHeader(http.StatusNoContent)
}

func (p *heldProvider) called() (ids []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.ids)
}

func (p *heldProvider) awaitCall(t *testing.T, id string) {
	waitUntil(t, func() bool { return slices.Contains(p.called(), id) })
}
