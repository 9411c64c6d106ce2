//go:build !premerge

package stalls_test

import (
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/lock"
)

var guards = []string{"plain", "chat", "payments", "webhook"}

// beyondTTL is longer than the default TTL, so a handler that runs for this time needs a renewal.
const beyondTTL = 11 * time.Second

// TestOverloadOrOutage checks on real pods and servers that a pod can distinguish its own overload from
// an outage. The test of the same name in package middleware checks the time limits of an idle pod on a
// fake clock.
func TestOverloadOrOutage(t *testing.T) {
	// The build and the start of a server saturate the CPU, so they must end before the first row.
	buildPod(t)
	var stores []*store
	for _, locker := range slices.Concat(distributedLockers, []string{"redislock-cluster", "redsynclock-cluster"}) {
		stores = append(stores, startStore(t, locker))
	}

	var lockers sync.WaitGroup // The pods use little CPU time, so the limit of t.Parallel need not apply.
	defer lockers.Wait()
	for _, store := range stores {
		lockers.Go(func() {
			t.Run(store.locker, func(t *testing.T) {
				for _, row := range rows {
					t.Run(row.name, func(t *testing.T) { row.run(startScene(t, store, row.args)) })
				}
			})
		})
	}
}

var rows = []struct {
	name string
	run  func(*scene)
	args []string // of the pod
}{
	{name: "healthy store, paused pod", run: healthyStore(func(s *scene) {
		for _, d := range []time.Duration{time.Second, 2 * time.Second} {
			time.Sleep(2 * time.Second)
			s.pauseFor(s.t, d)
		}
	})},
	{name: "healthy store, grants that expire in a pause", run: grantsExpireInAPause},
	{name: "healthy store, throttled pod", args: longSession, run: healthyStore(func(s *scene) { s.Throttle(100*time.Millisecond, 900*time.Millisecond) })},
	{name: "healthy store, busy pod", run: healthyStore(func(s *scene) { s.delayGoroutines(200*time.Millisecond, beyondTTL) })},
	{name: "healthy store, congested pod", run: congestedPod},
	{name: "healthy store, handlers with a backlog", args: longSession, run: handlersWithABacklog},
	{name: "slow store", run: slowStore(0)},
	{name: "slow store with new requests", run: slowStore(10)},
	{name: "silent store, idle pod", run: silentStore(0, func(*scene) {})},
	{name: "silent store, paused pod", run: silentStore(0, func(s *scene) { s.pauseFor(s.t, 800*time.Millisecond) })},
	{name: "silent store, throttled pod", run: silentStore(0, func(s *scene) { s.Throttle(20*time.Millisecond, 100*time.Millisecond) })},
	{name: "silent store, busy pod", run: silentStore(200*time.Millisecond, func(*scene) {})},
}

// longSession is what docs/operation/zookeeper.md advises for a pod that is short of CPU time.
var longSession = []string{"-session=20s"}

// A store is the servers of a Locker, each behind a proxy.
type store struct {
	locker string
	addrs  []string
	links  []*redistest.Proxy
}

func startStore(t *testing.T, locker string) *store {
	s := &store{locker: locker}
	s.addrs = startServers(t, locker, func(addr string) string {
		link := redistest.NewProxy(t, addr)
		s.links = append(s.links, link)
		return link.Addr()
	})
	return s
}

// A scene is a new pod, and the links to the servers of its Locker.
type scene struct {
	*process
	t       *testing.T
	links   []*redistest.Proxy
	sharded bool
}

func startScene(t *testing.T, store *store, args []string) *scene {
	s := &scene{t: t, links: store.links, sharded: strings.HasSuffix(store.locker, "-cluster")}
	s.setRoundTrip(0)
	s.process = startProcess(t, store.locker, store.addrs, []string{"GOMAXPROCS=1"}, args...)
	for _, guard := range guards { // opens the connections of the stores
		require.Equal(t, served, s.post("/quick/"+guard+"/"+rand.Text()))
	}
	return s
}

func (s *scene) setRoundTrip(d time.Duration) {
	for _, link := range s.links {
		link.Delay(d / 2)
	}
}

// silence holds back the traffic of the only server, of one shard, or of a quorum's majority.
func (s *scene) silence() {
	n := len(s.links)/2 + 1
	if s.sharded {
		n = 1
	}
	for _, link := range s.links[:n] {
		link.Hold(true)
		s.t.Cleanup(func() { link.Hold(false) })
	}
}

func (s *scene) delayGoroutines(delay, d time.Duration) {
	require.Equal(s.t, served, s.post(fmt.Sprintf("/busy?delay=%v&for=%v", delay, d)))
}

// hold starts n handlers behind each guard, with a pause after each start. The result waits for their
// ends, and counts their results.
func (s *scene) hold(n int, pause time.Duration) (wait func() map[string]int) {
	var started sync.WaitGroup
	results := make(chan string, n*len(guards))
	for range n {
		for _, guard := range guards {
			started.Add(1)
			go func() {
				response, err := s.start("/hold/" + guard + "/" + rand.Text())
				started.Done()
				results <- resultOf(sitetest.Read(response, err))
			}()
			time.Sleep(pause)
		}
		started.Wait()
	}

	return func() map[string]int {
		counts := make(map[string]int)
		for range cap(results) {
			counts[<-results]++
		}
		return counts
	}
}

func (s *scene) finishHandlers() { require.Equal(s.t, served, s.post("/finish")) }

func (s *scene) assertAllServed(what string, results map[string]int) {
	s.t.Helper()
	assert.Positive(s.t, results[served], what)
	assert.Len(s.t, results, 1, what)
}

func healthyStore(disturb func(*scene)) func(*scene) {
	return func(s *scene) {
		running := s.hold(1, 0)
		s.setRoundTrip(20 * time.Millisecond) // A pause then finds commands in flight.
		s.requests.Go(func() { s.send("quick", 120, beyondTTL, guards...) })
		disturb(s)
		s.assertAllServed("new requests", s.wait())
		s.finishHandlers()
		s.assertAllServed("running handlers", running())
		s.assertNoOutage(s.t)
	}
}

func grantsExpireInAPause(s *scene) {
	if strings.Contains(s.t.Name(), "/redislock") {
		s.t.Skip("redislock uses the fallback here: see docs/operation/outages.md")
	}
	const requests, roundTrip = 10, 100 * time.Millisecond
	s.setRoundTrip(roundTrip)
	s.send("quick", requests, roundTrip, "plain")
	s.setRoundTrip(0) // The delay only keeps commands in flight. It must not slow down the logins after the pause.
	s.pauseFor(s.t, beyondTTL)
	results := s.wait()
	assert.Equal(s.t, requests, results[served]+results[unavailable], results)
	assert.NotContains(s.t, s.Output(), "reqlock: fallback started")
}

func congestedPod(s *scene) {
	const requests, lasts = 40, 12 * time.Second
	s.delayGoroutines(1200*time.Millisecond, lasts)
	s.send("quick", requests, lasts, guards...)
	results := s.wait()
	assert.Positive(s.t, results[unavailable])
	assert.Equal(s.t, requests, results[served]+results[unavailable], results)
	assert.Contains(s.t, s.Output(), "the pod is overloaded")
	assert.NotContains(s.t, s.Output(), "reqlock: backend unavailable")
	assert.NotContains(s.t, s.Output(), "reqlock: fallback started")
	require.Eventually(s.t, func() bool { return s.post("/quick/plain/"+rand.Text()) == served }, maxWait, poll)
}

// If these handlers kept their processor for a whole time slice, a renewal would wait for seconds.
func handlersWithABacklog(s *scene) {
	running := s.hold(100, 0)
	require.Equal(s.t, served, s.post("/backlog?for="+beyondTTL.String()))
	s.assertAllServed("running handlers", running())
	s.assertNoOutage(s.t)
}

func slowStore(requestsPerSecond int) func(*scene) {
	return func(s *scene) {
		running := s.hold(5, lock.DefaultTTL/3/20) // The renewals are then due at all times.
		s.setRoundTrip(800 * time.Millisecond)
		start := time.Now()
		s.send("quick", requestsPerSecond*int(beyondTTL.Seconds()), beyondTTL, "plain") // A preset would first wait for its records.
		time.Sleep(beyondTTL - time.Since(start))
		s.finishHandlers()
		s.setRoundTrip(0)
		s.assertAllServed("running handlers", running())
		s.wait() // A slow reply can count as silence, so any result is right.
	}
}

// In silentStore, only the fallback can serve a request whose server is silent.
func silentStore(delay time.Duration, disturb func(*scene)) func(*scene) {
	return func(s *scene) {
		running := s.hold(1, 0)
		s.delayGoroutines(delay, maxWait)
		s.setRoundTrip(50 * time.Millisecond) // The last replies then arrive while other calls already wait.
		s.requests.Go(func() { s.send("quick", 120, 4*time.Second, "plain") })
		time.Sleep(time.Second)

		s.silence()
		disturb(s)
		s.send("quick", 12, time.Second, guards...)
		s.assertAllServed("new requests", s.wait())

		s.WaitFor("reqlock: fallback started")
		s.WaitFor("reqlock: backend unavailable")
		if !s.sharded { // otherwise the handlers can be on any shard
			assert.Equal(s.t, map[string]int{cut: len(guards)}, running())
		}
	}
}
