package main

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
)

// BenchmarkStreams measures concurrent answers without a guard and with all features. It alternates
// between two pods, and reports the median ratio of their CPU times.
func BenchmarkStreams(b *testing.B) {
	for _, handler := range []struct{ name, path string }{{"empty", ""}, {"sdk", "sdk/"}} {
		for _, load := range []struct{ streams, tokens int }{{200, 300}, {1000, 300}, {100, 3000}} {
			b.Run(fmt.Sprintf("%s/%dx%d", handler.name, load.streams, load.tokens), func(b *testing.B) {
				model := startPod(b).addr
				plain, guarded := startPod(b, "-model", model), startPod(b, "-model", model)

				var ratios []float64
				for b.Loop() {
					chats := fmt.Sprint("/", len(ratios), "-")
					baseline := plain.stream(handler.path+"none"+chats, load.streams, load.tokens)
					withGuard := guarded.stream(handler.path+"all"+chats, load.streams, load.tokens)
					ratios = append(ratios, withGuard.Seconds()/baseline.Seconds())
				}

				guarded.requireNoWarning()
				slices.Sort(ratios)
				b.ReportMetric(ratios[len(ratios)/2], "CPU-ratio")
				b.ReportMetric(plain.peakMiB(), "plain-RSS-MiB")
				b.ReportMetric(guarded.peakMiB(), "RSS-MiB")
				b.ReportMetric(guarded.redisMiB()/float64(len(ratios)), "Redis-MiB")
			})
		}
	}
}

// BenchmarkOverload starts 3,000 chats within five seconds, which is far more than two cores can
// relay in time. New chats can get a 503, but every answer that has started must be complete.
func BenchmarkOverload(b *testing.B) {
	const chats, within = 3000, 5 * time.Second
	for _, locker := range []string{"redislock", "redsynclock"} {
		b.Run(locker, func(b *testing.B) {
			for b.Loop() {
				p := startPod(b, "-model", startPod(b).addr, fmt.Sprint("-redsync=", locker == "redsynclock"))

				results := make([]error, chats)
				var clients sync.WaitGroup
				for i := range chats {
					clients.Go(func() {
						time.Sleep(within * time.Duration(i) / chats)
						results[i] = p.chat(fmt.Sprint("sdk/all/", i), 300, 20*time.Millisecond)
					})
				}
				clients.Wait()

				notServed := slices.DeleteFunc(results, func(err error) bool { return err == nil })
				b.ReportMetric(float64(chats-len(notServed)), "served")
				failed := slices.DeleteFunc(notServed, func(err error) bool { return errors.Is(err, errUnavailable) })
				if len(failed) > 0 {
					b.Fatalf("%d chats have failed, for example %v", len(failed), failed[0])
				}
				require.NotContains(b, p.Output(), "backend unavailable")
			}
		})
	}
}

// stream returns the pod's CPU time for concurrent answers.
func (p *pod) stream(pathPrefix string, streams, tokens int) time.Duration {
	before := p.cpuTime()
	require.NoError(p.b, p.startStreams(pathPrefix, streams, tokens).Wait())
	return p.cpuTime() - before
}

// startStreams starts answers within a second. Each lasts at least six seconds.
func (p *pod) startStreams(pathPrefix string, streams, tokens int) *errgroup.Group {
	clients := new(errgroup.Group)
	for i := range streams {
		clients.Go(func() error {
			time.Sleep(time.Second * time.Duration(i) / time.Duration(streams))
			return p.chat(fmt.Sprint(pathPrefix, i), tokens, 6*time.Second/time.Duration(tokens))
		})
	}
	return clients
}

// BenchmarkLongAnswer compares the CPU time of 10,000 and 100,000 tokens, each with one retry.
func BenchmarkLongAnswer(b *testing.B) {
	cost := func(tokens, answers int) float64 {
		p := startPod(b)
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
