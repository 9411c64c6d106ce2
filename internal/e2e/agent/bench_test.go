package agent_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// BenchmarkRun measures a run with ten model calls and nine tools with an effect, which is 38 steps.
// A step's cost is the difference from a run of two steps, divided by 36. The mock responds
// immediately, and its own time is included.
func BenchmarkRun(b *testing.B) {
	for _, entries := range []int{10, 100, 1000} {
		b.Run(fmt.Sprint("entries=", entries), func(b *testing.B) {
			s := newSiteOf(b, build(b))
			a, template := s.startPod(), s.chat("template")
			for version := 0; version < entries-2; {
				version = template.do(a, template.message(fmt.Sprint("m", version), "#and a sentence of ordinary length")).Chat.Version
			}

			users := 0
			run := func(plan string) (took time.Duration, roundTrips int64) {
				users++
				c := s.chat(fmt.Sprint("user", users))
				require.NoError(b, s.redis.Client().Copy(b.Context(), "agent:log:1:template", "agent:log:1:"+c.user, 0, false).Err())
				c.add(a, c.message("last", plan))

				start, before := time.Now(), a.link.roundTrips.Load()
				require.Contains(b, c.request(a, http.MethodPost, "/run").Text, "[DONE]")
				return time.Since(start), a.link.roundTrips.Load() - before
			}

			var whole, steps time.Duration
			var stepTrips int64
			for b.Loop() {
				short, shortTrips := run("")
				long, longTrips := run(strings.Repeat("ticket ", 9))
				whole += long
				steps += long - short
				stepTrips += longTrips - shortTrips
			}
			b.ReportMetric(0, "ns/op")
			b.ReportMetric(whole.Seconds()*1000/float64(b.N), "ms/run")
			b.ReportMetric(steps.Seconds()*1000/float64(36*b.N), "ms/step")
			b.ReportMetric(float64(stepTrips)/float64(36*b.N), "round-trips/step")
		})
	}
}
