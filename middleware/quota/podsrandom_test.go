//go:build full && !premerge

package quota_test

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
)

// window is the length of the limits' window, in milliseconds.
const window = 2000

// Three processes with 100 clients each send random requests against a limit with a 2 s window.
// The test runs for 8 s, or 60 s with the soak tag. Reserved plus settled usage must never exceed
// the limit, and must reach 95% of it while demand lasts. Usage is measured in two independent
// ways that must agree exactly: by polling the counters, and with a ledger of the settlements that
// the handlers report.
func TestPodsNeverExceedTheLimit(t *testing.T) {
	for _, limit := range []struct {
		kind    string
		n, most int64 // most is the largest reservation of one request.
	}{{"tokens", 10_000, 40}, {"requests", 800, 1}} {
		t.Run(limit.kind, func(t *testing.T) {
			server := redistest.Start(t)
			var pods []*pod
			for range 3 {
				// The monthly limit prevents local rate limiting if the machine stalls for so long
				// that Redis appears to be unavailable.
				pods = append(pods, startPod(t, server, fmt.Sprintf("%[1]s=%[2]d/2s,%[1]s=1000000000/month", limit.kind, limit.n)))
			}

			seed := uint64(time.Now().UnixNano())
			t.Log("seed", seed)
			watched := watch(t, server, limit.kind+"-per-2s")
			all := spendAtRandom(t, pods, limit.most, seed)
			require.Eventually(t, func() bool {
				return heldBy(t, server, "u") == 0
			}, patience, 10*time.Millisecond, "reservations are still held")
			counters := watched()

			require.LessOrEqual(t, counters.most, limit.n)
			require.LessOrEqual(t, all.most(), limit.n)

			windows := slices.Sorted(maps.Keys(counters.windows))
			var counted int64
			for _, start := range windows {
				require.LessOrEqual(t, counters.windows[start], limit.n)
				counted += counters.windows[start]
			}
			if all.unavailable == 0 {
				require.Equal(t, all.settled(), counted, "the ledger and the counters disagree")
			} else { // A request that received a 503 may still have reserved.
				require.LessOrEqual(t, all.settled(), counted, "the ledger and the counters disagree")
			}

			// How fully the limit is used depends on the speed of the clients. Only the
			// soak tier gives this package the whole machine.
			if !testkit.Soak {
				return
			}

			// The first and last windows are partial. In the others, demand always exceeds the limit,
			// so usage should equal the limit, except for remainders too small for a request and
			// recent refunds. If the machine stalls at the end of a window, the rest of that window
			// stays unused. The test therefore checks the sum of all windows, each window with proven
			// demand until its end, and the fraction of time below 95%.
			inner := windows[1 : len(windows)-1]
			sum, least, proven := int64(0), limit.n, 0
			for _, start := range inner {
				settled := counters.windows[start]
				sum += settled
				if all.demandAt(start + window) {
					proven, least = proven+1, min(least, settled)
				}
			}
			under := counters.under(limit.n*95/100, inner)
			t.Logf("of %d: at most %d by the counters, %d by the ledger; in %d windows %d each, at least %d in the %d windows with proven demand; %.1f%% of the time under 95%%; %d served, %d denied, %d unavailable",
				limit.n, counters.most, all.most(), len(inner), sum/int64(len(inner)), least, proven,
				100*under, len(all.entries), len(all.denied), all.unavailable)
			require.GreaterOrEqual(t, sum, int64(len(inner))*limit.n*95/100)
			require.GreaterOrEqual(t, least, limit.n*95/100)
			require.Less(t, under, 0.05)
		})
	}
}

// spendAtRandom runs 100 clients per pod for a fixed time. Each request reserves from 1 to most.
func spendAtRandom(t *testing.T, pods []*pod, most int64, seed uint64) ledger {
	end := time.Now().Add(testkit.Size(8*time.Second, time.Minute))
	parts := make([]ledger, 100*len(pods))
	var clients sync.WaitGroup
	for i := range parts {
		random := rand.New(rand.NewPCG(seed, uint64(i)))
		clients.Go(func() {
			for time.Now().Before(end) && !t.Failed() {
				parts[i].ask(t, pods[i%len(pods)], most, random)
			}
		})
	}
	clients.Wait()

	var all ledger
	for _, p := range parts {
		all.entries, all.denied = append(all.entries, p.entries...), append(all.denied, p.denied...)
		all.unavailable += p.unavailable
	}
	return all
}

// A ledger records served and rejected requests. Times are Unix milliseconds, and all processes
// use this machine's clock.
type ledger struct {
	entries     []entry
	denied      []denied
	unavailable int // number of 503 responses
}

// An entry is a served request. Its reservation was made between sent and began. The settled
// amount is at most the reserved amount.
type entry struct{ sent, began, settled int64 }

type denied struct{ sent, rejected int64 }

// ask sends one short request and records the result.
func (l *ledger) ask(t *testing.T, p *pod, most int64, random *rand.Rand) {
	s := spend{reserved: 1 + random.Int64N(most)}
	s.tokens = s.reserved - random.Int64N(s.reserved/4+1)
	if random.IntN(2) == 0 {
		s.work = time.Duration(random.IntN(20)) * time.Millisecond
	}

	sent := time.Now().UnixMilli()
	a := p.post(s)
	if !assert.NoError(t, a.Err) {
		return
	}

	if a.StatusCode == http.StatusTooManyRequests {
		assert.Contains(t, a.Text, `"reason":"rate_limit_exceeded"`)
		l.denied = append(l.denied, denied{sent, time.Now().UnixMilli()})
		time.Sleep(time.Duration(random.IntN(600)) * time.Millisecond) // often less than Retry-After
		return
	}
	if a.StatusCode == http.StatusServiceUnavailable { // The machine stalled.
		l.unavailable++
		return
	}

	e, outcome := entry{sent: sent, settled: s.tokens}, ""
	_, err := fmt.Sscanf(a.Text, "began %d\nsettled %s", &e.began, &outcome)
	assert.NoError(t, err, a.Text)
	if outcome != "<nil>" { // The settlement will be retried.
		assert.Contains(t, a.Text, lock.ErrUnavailable.Error())
	}
	l.entries = append(l.entries, e)
}

func (l *ledger) settled() (sum int64) {
	for _, e := range l.entries {
		sum += e.settled
	}
	return sum
}

// most returns a lower bound of the peak usage. It uses the settled amounts instead of the
// reserved ones. It omits entries that cross a window boundary, because the window of their
// reservation is unknown.
func (l *ledger) most() (most int64) {
	sure := slices.DeleteFunc(slices.Clone(l.entries), func(e entry) bool { return e.sent/window != e.began/window })
	slices.SortFunc(sure, func(a, b entry) int { return int(a.began - b.began) })

	var start, spent, before int64
	for _, e := range sure {
		switch at := e.began - e.began%window; at - start {
		case 0:
		case window:
			start, spent, before = at, 0, spent
		default:
			start, spent, before = at, 0, 0
		}
		spent += e.settled
		most = max(most, spent+faded(before, window, e.began-start))
	}
	return most
}

// demandAt reports whether a request was rejected in the 50 ms before t, which proves that demand
// exceeded the limit.
func (l *ledger) demandAt(t int64) bool {
	return slices.ContainsFunc(l.denied, func(d denied) bool { return d.sent >= t-50 && d.rejected < t })
}

// counterHistory holds the observed counters of a limit.
type counterHistory struct {
	counts  []reading
	most    int64           // maximum of counts
	windows map[int64]int64 // usage of each window, by start time
	last    stored
}

// A reading is the usage at one time.
type reading struct{ now, counts int64 }

// under returns the fraction of the readings in these windows that are below n.
func (w counterHistory) under(n int64, windows []int64) float64 {
	all, under := 0, 0
	for _, r := range w.counts {
		if !slices.Contains(windows, r.now-r.now%window) {
			continue
		}
		if all++; r.counts < n {
			under++
		}
	}
	return float64(under) / float64(all)
}

// watch polls the counters of a limit until end is called. Each window keeps its last observed
// value. That value is read at the end of the next window, long after the reservations were
// settled.
func watch(t *testing.T, server *redistest.Server, limit string) (end func() counterHistory) {
	w := counterHistory{windows: make(map[int64]int64)}
	look := func() {
		s, err := readLimit(context.Background(), server.Client(), "u", limit)
		if !assert.NoError(t, err) || s.start == 0 {
			return
		}
		w.last, w.windows[s.start] = s, s.spent
		if s.before > 0 {
			w.windows[s.startBefore] = s.before
		}
		w.counts = append(w.counts, reading{s.now, s.counts(window)})
		w.most = max(w.most, s.counts(window))
	}

	done := make(chan struct{})
	var looking sync.WaitGroup
	looking.Go(func() {
		for {
			select {
			case <-done:
				look() // once more
				return
			case <-time.After(5 * time.Millisecond):
				look()
			}
		}
	})

	stop := sync.OnceFunc(func() { close(done); looking.Wait() })
	t.Cleanup(stop)
	return func() counterHistory { stop(); return w }
}
