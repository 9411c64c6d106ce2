package slots_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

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
