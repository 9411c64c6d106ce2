package testkit

import (
	"runtime"
	"sync"
	"time"
)

const (
	stopwatchStep = 10 * time.Millisecond

	// timerSlack is how late a timer can fire on an idle machine.
	timerSlack = 2 * time.Millisecond
)

// A Stopwatch measures elapsed time without the lag, which is the time in which this process could
// not run. Each wait for a store grows by the lag, so the documented limits apply to this measure.
// On an idle machine it equals the wall clock.
type Stopwatch struct {
	mu      sync.Mutex
	start   time.Time
	due     time.Time // end of the current step
	lag     time.Duration
	timer   *time.Timer
	stopped bool
}

// StartStopwatch returns a running Stopwatch.
func StartStopwatch() *Stopwatch {
	now := time.Now()
	s := &Stopwatch{start: now, due: now.Add(stopwatchStep)}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.timer = time.AfterFunc(stopwatchStep, s.tick)
	return s
}

// Stop ends the measurement and returns its result.
func (s *Stopwatch) Stop() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stopped = true
	s.timer.Stop()
	s.endStep()
	return time.Since(s.start) - s.lag
}

func (s *Stopwatch) tick() {
	runtime.Gosched() // wait behind the other goroutines, as a call with a reply does
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.stopped {
		s.endStep()
		s.timer.Reset(stopwatchStep)
	}
}

func (s *Stopwatch) endStep() {
	if late := time.Since(s.due); late > timerSlack {
		s.lag += late
	}
	s.due = time.Now().Add(stopwatchStep)
}
