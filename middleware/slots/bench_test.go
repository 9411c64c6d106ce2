package slots_test

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/slots"
)

// BenchmarkBusyPool runs calls of one second on three pods with eight slots. Each iteration
// measures ten seconds. The commands include those inside scripts.
func BenchmarkBusyPool(b *testing.B) {
	const size, tenants, period = 8, 50, 10 * time.Second
	for _, waiters := range []int{10, 1000} {
		b.Run(fmt.Sprint("waiters=", waiters), func(b *testing.B) {
			server := redistest.Start(b)
			var pods [3]*slots.Pool
			for i := range pods {
				pods[i] = newPool(b, openRedis(b, server.Client()), slots.Config{Size: size, Wait: time.Hour})
			}

			var running atomic.Int64
			var clients sync.WaitGroup
			ctx, cancel := context.WithCancel(b.Context())
			defer clients.Wait()
			defer cancel()
			for i := range size + waiters {
				clients.Go(func() {
					for {
						slot, err := pods[i%len(pods)].Acquire(ctx, fmt.Sprint(i%tenants))
						if err != nil {
							assert.ErrorIs(b, err, context.Canceled)
							return
						}
						assert.LessOrEqual(b, running.Add(1), int64(size))
						time.Sleep(time.Second)
						running.Add(-1)
						slot.Release()
					}
				})
			}
			awaitStored(b, server.Client(), "q", int64(waiters))

			commands := func() (all, scripts int64) {
				counts := server.Commands()
				for _, n := range counts {
					all += n
				}
				return all, counts["eval"] + counts["evalsha"]
			}

			allBefore, scriptsBefore := commands()
			var busy, samples int64
			for b.Loop() {
				for started := time.Now(); time.Since(started) < period; time.Sleep(time.Millisecond) {
					busy, samples = busy+running.Load(), samples+1
				}
			}

			all, scripts := commands()
			b.ReportMetric(100*float64(busy)/float64(samples*size), "%busy")
			b.ReportMetric(float64(all-allBefore)/b.Elapsed().Seconds(), "commands/s")
			b.ReportMetric(float64(scripts-scriptsBefore)/b.Elapsed().Seconds(), "scripts/s")
		})
	}
}

// BenchmarkRedisTime compares the time that Redis spends in scripts for one slot request, between
// pools with 2,000 and with 20 held slots. Each pool has its own server. An iteration alternates
// between the pools 40 times, and the results are medians.
func BenchmarkRedisTime(b *testing.B) {
	for name, waiting := range map[string]bool{"held": false, "tenants at their limit": true} {
		b.Run(name, func(b *testing.B) {
			measureSmall, measureLarge := newTimedPool(b, 10, waiting), newTimedPool(b, 1000, waiting)
			var small, large, ratios []float64
			for b.Loop() {
				for range 40 {
					s, l := measureSmall(), measureLarge()
					small, large, ratios = append(small, s), append(large, l), append(ratios, l/s)
				}
			}

			for unit, values := range map[string][]float64{"µs/request@20": small, "µs/request@2000": large, "ratio": ratios} {
				slices.Sort(values)
				b.ReportMetric(values[len(values)/2], unit)
			}
		})
	}
}

var scriptTime = regexp.MustCompile(`cmdstat_eval(?:sha)?:calls=\d+,usec=(\d+)`)

// newTimedPool returns a function that sends 20 requests, one after another. Its result is the
// script time for each request in µs, from INFO commandstats.
func newTimedPool(b *testing.B, tenants int, waiting bool) func() float64 {
	const requests = 20
	client := redistest.Start(b).Client()
	p := newPool(b, openRedis(b, client), fullTenants)
	fill(b, p, client, tenants, waiting)

	return func() (micros float64) {
		require.NoError(b, client.ConfigResetStat(b.Context()).Err())
		for range requests {
			acquire(b, p, "ann").Release()
			awaitStored(b, client, "h", int64(tenants*fullTenants.PerTenant))
		}

		for _, match := range scriptTime.FindAllStringSubmatch(client.Info(b.Context(), "commandstats").Val(), -1) {
			n, err := strconv.Atoi(match[1])
			require.NoError(b, err)
			micros += float64(n) / requests
		}
		require.Positive(b, micros)
		return micros
	}
}
