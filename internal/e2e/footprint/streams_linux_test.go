package main

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/reqlock/reqlock/internal/testkit/releasetest"
)

// BenchmarkStreams measures concurrent answers. They start within a second, and last at least six.
func BenchmarkStreams(b *testing.B) {
	for _, load := range []struct{ streams, tokens int }{{1000, 300}, {100, 3000}} {
		measure := func(b *testing.B, binary, route string) {
			for b.Loop() {
				p := startPod(b, binary)
				var clients errgroup.Group
				for i := range load.streams {
					clients.Go(func() error {
						time.Sleep(time.Second * time.Duration(i) / time.Duration(load.streams))
						return p.chat(fmt.Sprint(route, "/", i), load.tokens, 6*time.Second/time.Duration(load.tokens))
					})
				}
				require.NoError(b, clients.Wait())
				p.requireNoWarning()
				b.ReportMetric(p.peakMiB(), "peak-RSS-MiB")
				b.ReportMetric(p.redisMiB(), "Redis-MiB")
				b.ReportMetric(p.cpuTime().Seconds(), "CPU-s")
			}
		}
		b.Run(fmt.Sprintf("%dx%d", load.streams, load.tokens), func(b *testing.B) {
			b.Run("released", func(b *testing.B) { measure(b, releasetest.Build(b, releasetest.Second, "pod.go"), "all") })
			b.Run("current", func(b *testing.B) { measure(b, currentBinary(b), "all") })
			b.Run("lock", func(b *testing.B) { measure(b, currentBinary(b), "lock") })
		})
	}
}

// BenchmarkLongAnswer compares the CPU time of 10,000 and 100,000 tokens, each with one retry.
func BenchmarkLongAnswer(b *testing.B) {
	cost := func(tokens, answers int) float64 {
		p := startPod(b, currentBinary(b))
		before := p.cpuTime()
		for i := range 2 * answers {
			require.NoError(b, p.chat(fmt.Sprint("all/", i/2), tokens, 0))
		}
		p.requireNoWarning()
		return (p.cpuTime() - before).Seconds() / float64(answers)
	}
	for b.Loop() {
		short, long := cost(10_000, 10), cost(100_000, 2)
		b.ReportMetric(short, "short-CPU-s")
		b.ReportMetric(long, "long-CPU-s")
		b.ReportMetric(long/short, "ratio")
	}
}
