package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// Separate runs on a shared machine differ by a factor of two. So the paired comparison runs all
// peers in this process, in rounds of one short slice for each peer, and reports the median of the
// ratios within a round.
const (
	pairedSlice = 60 * time.Millisecond

	// sliceGrace limits how long a call can outlast its slice, because rueidislock sometimes
	// misses a wake-up.
	sliceGrace = 500 * time.Millisecond

	keysPerGoroutine = 16
)

var (
	pairedLevels    = []int{1, 8, 64} // numbers of goroutines
	pairedBaselines = []string{"redsync", fencedName}
)

// A slice is the result of one peer in one round.
type slice struct {
	rate             float64 // locks per second
	podCPU, redisCPU float64 // CPU time per lock, in µs
}

// pairedTable returns one line for each number of goroutines and peer, below a line of headings.
func (b *bench) pairedTable(ctx context.Context, peers []peer, rounds int) ([][]string, error) {
	lines := [][]string{{"", "goroutines", "locks/s", "pod µs", "Redis µs", "÷ " + pairedBaselines[0], "÷ " + pairedBaselines[1], "slices"}}
	lockers := make([]locker, len(peers))
	for i, p := range peers {
		var err error
		if lockers[i], err = p.open(setup{redis: b.server.addr, ttl: ttl, pool: b.pool, noLoop: b.server.noLoop()}); err != nil {
			return nil, fmt.Errorf("%s: %w", p.name, err)
		}
	}
	for _, goroutines := range pairedLevels {
		results := b.alternate(ctx, lockers, goroutines, rounds)
		for i, p := range peers {
			if len(results[i]) == 0 {
				return nil, fmt.Errorf("%s failed in every slice with %d goroutines", p.name, goroutines)
			}
			line := []string{p.name, strconv.Itoa(goroutines),
				number(medianOf(results[i], func(s slice) float64 { return s.rate }), 0),
				number(medianOf(results[i], func(s slice) float64 { return s.podCPU }), 1),
				number(medianOf(results[i], func(s slice) float64 { return s.redisCPU }), 1),
			}
			for _, name := range pairedBaselines {
				var baseline map[int]slice
				if j := slices.IndexFunc(peers, func(p peer) bool { return p.name == name }); j >= 0 {
					baseline = results[j]
				}
				line = append(line, number(pairedRatio(results[i], baseline), 2))
			}
			lines = append(lines, append(line, strconv.Itoa(len(results[i]))))
		}
	}
	return lines, nil
}

// alternate returns the slices of each locker by round, without those in which a call failed.
func (b *bench) alternate(ctx context.Context, lockers []locker, goroutines, rounds int) []map[int]slice {
	results, prefixes := make([]map[int]slice, len(lockers)), make([]string, len(lockers))
	for i := range lockers {
		results[i], prefixes[i] = make(map[int]slice), "bench:"+rand.Text()
		b.runSlice(ctx, lockers[i], prefixes[i], goroutines) // opens the connections
	}
	for round := range rounds {
		for position := range lockers {
			i := position
			if round%2 == 1 { // cancels a trend, and the effect of a peer on the next
				i = len(lockers) - 1 - position
			}
			if s, ok := b.runSlice(ctx, lockers[i], prefixes[i], goroutines); ok {
				results[i][round] = s
			} else {
				prefixes[i] = "bench:" + rand.Text() // the old keys can still be held
			}
		}
	}
	return results
}

// runSlice locks and unlocks uncontended keys for one slice. It reports whether all calls succeeded.
func (b *bench) runSlice(ctx context.Context, l locker, prefix string, goroutines int) (slice, bool) {
	podBefore, redisBefore := cpu(), b.server.cpu(ctx)
	// A deadline would shorten the TTL of rueidislock, and give the other peers more work.
	calls, cancel := context.WithCancel(ctx)
	defer cancel()
	defer time.AfterFunc(pairedSlice+sliceGrace, cancel).Stop()
	var (
		workers sync.WaitGroup
		locks   atomic.Int64
		failed  atomic.Bool
	)
	start := time.Now()
	for g := range goroutines {
		workers.Go(func() {
			own := prefix + ":" + strconv.Itoa(g) + ":"
			for i := 0; time.Since(start) < pairedSlice; i++ {
				unlock, err := l.Lock(calls, own+strconv.Itoa(i%keysPerGoroutine))
				if err != nil || unlock() != nil {
					failed.Store(true)
					return
				}
				locks.Add(1)
			}
		})
	}
	workers.Wait()
	n, elapsed := float64(locks.Load()), time.Since(start)
	perLock := func(d time.Duration) float64 { return float64(d.Microseconds()) / n }
	return slice{n / elapsed.Seconds(), perLock(cpu() - podBefore), perLock(b.server.cpu(ctx) - redisBefore)}, !failed.Load() && n > 0
}

// pairedRatio returns the median ratio of the rates, over the rounds that both peers completed.
func pairedRatio(peer, baseline map[int]slice) float64 {
	var ratios []float64
	for round, s := range peer {
		if other, ok := baseline[round]; ok {
			ratios = append(ratios, s.rate/other.rate)
		}
	}
	return median(ratios)
}

func medianOf(rounds map[int]slice, figure func(slice) float64) float64 {
	var figures []float64
	for _, s := range rounds {
		figures = append(figures, figure(s))
	}
	return median(figures)
}

// cpu returns the CPU time that the server has used, or 0 if it does not reply.
func (s *server) cpu(ctx context.Context) (total time.Duration) {
	info := s.client.InfoMap(ctx, "cpu")
	for _, name := range []string{"used_cpu_sys", "used_cpu_user"} {
		d, _ := time.ParseDuration(info.Item("CPU", name) + "s")
		total += d
	}
	return total
}

// cpu returns the CPU time that this process has used.
func cpu() time.Duration {
	var u syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u)
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
