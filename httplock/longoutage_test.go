// These tests measure rates and latencies, so other tests must not take the CPU.

//go:build full && !crowded && !premerge

package httplock_test

import (
	"context"
	"net"
	"net/http"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// usage is the resource usage of the process.
type usage struct {
	goroutines  int
	heap        uint64 // bytes
	connections int64
}

// connections counts the open connections of Redis clients.
type connections struct{ open atomic.Int64 }

func (c *connections) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	c.open.Add(1)
	return &counted{Conn: conn, counter: c}, nil
}

type counted struct {
	net.Conn
	counter *connections
	closed  atomic.Bool
}

func (c *counted) Close() error {
	if !c.closed.Swap(true) {
		c.counter.open.Add(-1)
	}
	return c.Conn.Close()
}

func (c *connections) usage() usage {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return usage{runtime.NumGoroutine(), m.HeapAlloc, c.open.Load()}
}

// Redis is unavailable for 30 seconds under load. Each fallback behaves as documented, and resource
// usage does not grow. With the memlock fallback, the handlers of one key never overlap, even at
// the start and the end of the outage.
func TestFallbacksInALongOutage(t *testing.T) {
	t.Parallel()
	if testkit.Isolate(t) {
		return
	}

	server := redistest.Start(t)
	proxy := redistest.NewProxy(t, server.Addr())
	open := new(connections)

	// Each service has its own database, so that no request waits for a holder in another service.
	// The limit of one second does not apply to a request that is queued in Redis.
	client := func(db int) *redis.Client {
		c := redis.NewClient(&redis.Options{Addr: proxy.Addr(), DB: db, PoolSize: 20, Dialer: open.dial})
		t.Cleanup(func() { _ = c.Close() })
		return c
	}
	none := serve(t, client(0))
	local := serve(t, client(1), middleware.WithFallback(memlock.New()))
	unlocked := serve(t, client(2), middleware.WithFallback(lock.Open))
	services := map[string]*service{"none": none, "local": local, "open": unlocked}

	const keys = 3 // few keys, so that some requests wait
	loads := make(map[string]*load)
	began := time.Now()
	for name, s := range services {
		loads[name] = s.load(60, keys)
	}
	for _, l := range loads {
		requireServed(t, l, began.Add(time.Second))
	}

	proxy.BlackHole(true)
	outage := time.Now()
	time.Sleep(10 * time.Second)
	early := open.usage()
	time.Sleep(5 * time.Second)

	proxy.Refuse(true)
	proxy.CutAll()
	time.Sleep(5 * time.Second)
	proxy.Refuse(false) // the black hole applies again
	time.Sleep(10 * time.Second)

	late := open.usage()
	t.Logf("after 10 s: %+v, after 30 s: %+v", early, late)
	require.LessOrEqual(t, late.goroutines, early.goroutines+20)
	require.LessOrEqual(t, late.heap, early.heap+4<<20)
	require.LessOrEqual(t, late.connections, int64(3*(20+9)))
	requireFastFailure(t, loads["none"], outage)

	proxy.BlackHole(false)
	over := time.Now()
	for _, l := range loads {
		requireServed(t, l, over.Add(2*time.Second))
	}

	for name, l := range loads {
		l.stop()
		all := l.between(outage, over)
		require.Less(t, percentile(all, 100), 4*time.Second, name) // one second plus the wait for the key
		if name == "none" {
			continue
		}
		require.Equal(t, map[int]int{http.StatusOK: len(all)}, statuses(all), name)
		settled := l.between(outage.Add(4*time.Second), over)
		t.Logf("%s: %d requests, later ones median %v, 99 %% %v", name, len(all), percentile(settled, 50), percentile(settled, 99))
		require.Less(t, percentile(settled, 50), percentile(l.unguarded(outage, over), 50)+100*time.Millisecond, name)
	}

	require.Zero(t, none.overlaps)
	require.Zero(t, local.overlaps)
	require.Zero(t, local.unfenced)
	require.Zero(t, local.staleFences)
	require.Greater(t, unlocked.unfenced, 1000)
}

// At 200 requests per second, the first requests of an outage fail within a second, and later
// requests fail immediately. The service recovers without intervention.
// The test is serial, because it and the other load tests would delay each other's requests.
func TestOutageUnderLoad(t *testing.T) {
	failures := []struct {
		name        string
		begin, over func(*redistest.Server, *redistest.Proxy)
		back        time.Duration // time until all requests are served again
	}{
		{"refused", func(_ *redistest.Server, p *redistest.Proxy) { p.Refuse(true); p.CutAll() }, func(_ *redistest.Server, p *redistest.Proxy) { p.Refuse(false) }, time.Second},
		{"black hole", func(_ *redistest.Server, p *redistest.Proxy) { p.BlackHole(true) }, func(_ *redistest.Server, p *redistest.Proxy) { p.BlackHole(false) }, 2 * time.Second},
		{"slow", func(_ *redistest.Server, p *redistest.Proxy) { p.Delay(time.Second) }, func(_ *redistest.Server, p *redistest.Proxy) { p.Delay(0) }, 2 * time.Second},
		{"stopped", func(s *redistest.Server, _ *redistest.Proxy) { s.Pause() }, func(s *redistest.Server, _ *redistest.Proxy) { s.Resume() }, time.Second},
		{"killed", func(s *redistest.Server, _ *redistest.Proxy) { s.Kill() }, func(s *redistest.Server, _ *redistest.Proxy) { s.Restart() }, outageTTL + time.Second},
	}

	for _, f := range failures {
		t.Run(f.name, func(t *testing.T) {
			server := redistest.Start(t)
			proxy := redistest.NewProxy(t, server.Addr())
			s := serve(t, newClient(t, proxy.Addr()))

			began := time.Now()
			l := s.load(200, 50)
			requireServed(t, l, began.Add(500*time.Millisecond))

			f.begin(server, proxy)
			began = time.Now()
			time.Sleep(4 * time.Second)
			requireFastFailure(t, l, began)

			f.over(server, proxy)
			requireServed(t, l, time.Now().Add(f.back))
			l.stop()
			require.Zero(t, s.overlaps)
			require.Zero(t, s.staleFences)
		})
	}
}

// requireFastFailure checks the requests since began, the start of an outage. Each request must get
// 200 or 503 within a second. After the first 503, requests must get 503 immediately.
func requireFastFailure(t *testing.T, l *load, began time.Time) {
	t.Helper()
	until := time.Now().Add(-time.Second)
	var firstFailure time.Time
	for _, a := range requireWithinASecond(t, l, began, until) {
		if end := a.start.Add(a.took); a.status == http.StatusServiceUnavailable && (firstFailure.IsZero() || end.Before(firstFailure)) {
			firstFailure = end
		}
	}
	require.False(t, firstFailure.IsZero(), "no request got 503")

	after, baseline := l.between(firstFailure, until), l.unguarded(firstFailure, until)
	t.Logf("first 503 after %v; then %d replies: median %v, 90 %% %v, 99 %% %v, all %v; unguarded: %v, %v, %v, %v", firstFailure.Sub(began).Round(time.Millisecond),
		len(after), percentile(after, 50), percentile(after, 90), percentile(after, 99), percentile(after, 100),
		percentile(baseline, 50), percentile(baseline, 90), percentile(baseline, 99), percentile(baseline, 100))
	require.Equal(t, map[int]int{http.StatusServiceUnavailable: len(after)}, statuses(after))
	// A request that used the unresponsive Redis would wait for half a second.
	require.Less(t, percentile(after, 99), percentile(baseline, 99)+100*time.Millisecond)
}
