package main

import (
	"crypto/rand"
	"flag"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

var baseline = flag.String("baseline", "", "a build of this pod with another version of reqlock, for BenchmarkStreamCost")

const costStreams, costTokens = 100, 300

// BenchmarkStreamCost reports the median cost of one stream. It alternates between a guarded pod and
// a base, which is a pod without a guard, or the guarded pod of -baseline.
func BenchmarkStreamCost(b *testing.B) {
	for _, history := range []int{0, 100_000} {
		b.Run(fmt.Sprint("history=", history), func(b *testing.B) {
			model := startPod(b).addr
			guarded := startPod(b, "-model", model)
			base, baseRoute := startBase(b, model)
			guarded.history, base.history = history, history

			figures := map[string][]float64{"base-live-KiB": {base.liveKiB(baseRoute)}, "live-KiB": {guarded.liveKiB("sdk/all/")}}
			for b.Loop() {
				for unit, value := range base.work(baseRoute) {
					figures["base-"+unit] = append(figures["base-"+unit], value)
				}
				for unit, value := range guarded.work("sdk/all/") {
					figures[unit] = append(figures[unit], value)
				}
			}

			guarded.requireNoWarning()
			for unit, values := range figures {
				slices.Sort(values)
				b.ReportMetric(values[len(values)/2], unit)
			}
		})
	}
}

func startBase(b *testing.B, model string) (p *pod, route string) {
	if *baseline != "" {
		return startBinary(b, *baseline, "-model", model), "sdk/all/"
	}
	return startPod(b, "-model", model), "sdk/none/"
}

// liveKiB returns the live heap of one stream after half of its tokens. The model pauses there,
// because garbage that is created during a collection would count as live.
func (p *pod) liveKiB(route string) float64 {
	require.NoError(p.b, p.chat(route+rand.Text(), costTokens, 0)) // fills the caches of the SDK
	idle, _ := p.memory()
	p.hold = 3 * time.Second
	defer func() { p.hold = 0 }()
	clients := p.startStreams(route+rand.Text(), costStreams, costTokens/2)
	time.Sleep(8 * time.Second)
	live, _ := p.memory()
	require.NoError(p.b, clients.Wait())
	return (live - idle) / 1024 / costStreams
}

// work returns the allocations and the CPU times of one stream, by unit.
func (p *pod) work(route string) map[string]float64 {
	_, allocsBefore := p.memory()
	redisBefore := p.redisCPUTime()
	podTime := p.stream(route+rand.Text(), costStreams, costTokens)
	redisTime := p.redisCPUTime() - redisBefore
	_, allocs := p.memory()
	return map[string]float64{
		"allocs":   (allocs - allocsBefore) / costStreams,
		"pod-ms":   podTime.Seconds() * 1000 / costStreams,
		"Redis-ms": redisTime.Seconds() * 1000 / costStreams,
	}
}
