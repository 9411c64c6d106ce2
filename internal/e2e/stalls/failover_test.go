//go:build !premerge

package stalls_test

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// The tests in this file follow the procedures in docs/operation/redis.md.

const maxWait, poll = time.Minute, 50 * time.Millisecond

// A shop has two pods with the payments preset and default options.
type shop struct {
	t      *testing.T
	pods   [2]payFunc
	events guardtest.Events

	runs    sync.Map      // set of the orders whose handler has started
	running atomic.Int64  // handlers of slow orders
	finish  chan struct{} // closed to end the handlers of slow orders
}

func openShop(t *testing.T, client redis.UniversalClient) *shop {
	s := &shop{t: t, finish: make(chan struct{})}
	for i := range s.pods {
		s.pods[i] = servePayments(t, opened(redislock.New(client, redislock.WithObserver(s.events.Observe)))(t), nil, s.charge)
	}
	return s
}

func (s *shop) charge(w http.ResponseWriter, r *http.Request) {
	order := r.Header.Get("Idempotency-Key")
	_, again := s.runs.LoadOrStore(order, nil)
	assert.False(s.t, again, "%s ran twice", order)
	if strings.HasPrefix(order, "slow") {
		s.running.Add(1)
		select {
		case <-s.finish:
		case <-r.Context().Done():
			s.t.Errorf("%s was cancelled: %v", order, context.Cause(r.Context()))
		}
	}
	fmt.Fprint(w, "paid ", order)
}

// awaitPaid repeats a payment on both pods, like a client, until it gets a final response.
func (s *shop) awaitPaid(order string) {
	for i, start := 0, time.Now(); ; i++ {
		a := s.pods[i%2](order)
		temporary := a.StatusCode == http.StatusServiceUnavailable || a.StatusCode == http.StatusTooManyRequests || strings.Contains(a.Text, "in_progress")
		if !temporary || time.Since(start) > maxWait {
			assert.Equal(s.t, "paid "+order, a.Text)
			return
		}
		time.Sleep(5 * poll)
	}
}

// repeat starts f with 0, 1, 2 and so on, one call in each poll interval, until stop is called.
func repeat(t *testing.T, f func(i int)) (stop func()) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*maxWait)
	var calls sync.WaitGroup
	calls.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			calls.Go(func() { f(i) })
			time.Sleep(poll)
		}
	})
	stop = func() { cancel(); calls.Wait() }
	t.Cleanup(stop)
	return stop
}

func awaitInfo(t *testing.T, server *redistest.Server, text string) {
	t.Helper()
	require.Eventually(t, func() bool { return strings.Contains(server.Client().Info(t.Context()).Val(), text) }, maxWait, poll, text)
}

func awaitReplicas(t *testing.T, master *redistest.Server, n int) {
	t.Helper()
	conn := master.Client().Conn() // WAIT covers the writes up to the last one of its connection
	defer conn.Close()
	require.NoError(t, conn.Publish(t.Context(), "mark", "").Err())
	require.EqualValues(t, n, conn.Wait(t.Context(), n, maxWait).Val())
}

func TestClusterMasterCrashesAndReturns(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		nodeTimeout, fullCoverage string
		handlersContinue          bool // whether the handlers run until the replica has taken over
	}{
		"the advised node timeout keeps the leases":  {"2000", "no", true},
		"the default node timeout keeps the results": {"15000", "no", false},
		"the default settings keep the results":      {"15000", "yes", false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const payments = 30
			cluster := redistest.StartCluster(t, "cluster-require-full-coverage "+tt.fullCoverage)
			for _, server := range cluster.Servers() {
				require.NoError(t, server.Client().ConfigSet(t.Context(), "cluster-node-timeout", tt.nodeTimeout).Err())
			}

			s, masters := openShop(t, cluster.Client()), cluster.Masters()
			victim := masters[0]
			var slow []string
			for i := range payments {
				slow = append(slow, cluster.Key(victim, fmt.Sprint("slow", i, "-")))
			}
			healthy := []string{cluster.Key(masters[1], "healthy"), cluster.Key(masters[2], "healthy")}

			var clients sync.WaitGroup
			defer clients.Wait()
			for _, order := range slow {
				clients.Go(func() { s.awaitPaid(order) })
			}
			require.Eventually(t, func() bool { return s.running.Load() == payments }, maxWait, poll)
			awaitReplicas(t, victim, 1)

			stop := repeat(t, func(i int) {
				if tt.fullCoverage == "yes" { // Redis stops all shards.
					return
				}
				start := time.Now()
				a := s.pods[i/2%2](healthy[i%2], sitetest.Set("Idempotency-Key", fmt.Sprint(i)))
				assert.Equal(t, http.StatusOK, a.StatusCode, "a payment on another shard: %s", a.Text)
				assert.Less(t, time.Since(start), 2*time.Second, "a payment on another shard")
			})

			victim.Kill()
			for _, order := range slow {
				clients.Go(func() { s.awaitPaid(order) })
			}
			if !tt.handlersContinue {
				close(s.finish)
			}

			require.Eventually(t, func() bool { return cluster.Owner(slow[0]) != victim }, maxWait, 5*poll)
			if tt.handlersContinue {
				time.Sleep(lock.DefaultTTL * 2 / 3) // a lease that was not renewed has ended by now
				close(s.finish)
			}
			clients.Wait()

			victim.Restart()
			awaitInfo(t, victim, "master_link_status:up")
			time.Sleep(time.Second) // for the probes of the pods
			stop()
			assert.Empty(t, guardtest.Of[lock.KeptBack](&s.events))
		})
	}
}

func TestPromotedMasterNeedsASecondReplicaForMinReplicasToWrite(t *testing.T) {
	t.Parallel()
	t.Run("two replicas", func(t *testing.T) {
		t.Parallel()
		sentinel := redistest.StartSentinel(t, "min-replicas-to-write 1")
		s := openShop(t, sentinel.Client())
		s.awaitPaid("before")
		sentinel.Master().Kill()
		s.awaitPaid("after")
	})

	t.Run("one replica", func(t *testing.T) {
		t.Parallel()
		cluster := redistest.StartCluster(t, "min-replicas-to-write 1")
		s, old := openShop(t, cluster.Client()), cluster.Masters()[0]
		order, promoted := cluster.Key(old, "order"), cluster.Replica(old)

		old.Kill()
		awaitInfo(t, promoted, "role:master")
		require.Eventually(t, func() bool {
			return redis.HasErrorPrefix(promoted.Client().Del(t.Context(), order).Err(), "NOREPLICAS")
		}, maxWait, poll)
		require.Equal(t, http.StatusServiceUnavailable, s.pods[0](order).StatusCode)

		require.NoError(t, promoted.Client().ConfigSet(t.Context(), "min-replicas-to-write", "0").Err())
		s.awaitPaid(order)
	})
}
