package check

import (
	"fmt"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
)

const pausedPod = "paused pod"

// register checks that the swaps are linearizable. No fault excuses a violation.
func (c *checker) register() {
	model := porcupine.Model{
		Init: func() any { return "" },
		Step: func(state, written, read any) (bool, any) { return read == state, written },
	}
	var operations []porcupine.Operation
	for _, s := range c.Swaps {
		operations = append(operations, porcupine.Operation{Input: s.New, Output: s.Old, Call: int64(s.From), Return: int64(s.To)})
	}
	c.Cases = len(operations)
	if result := porcupine.CheckOperationsTimeout(model, operations, time.Minute); result != porcupine.Ok {
		c.violation("found no linearization of the fenced register (porcupine: %s)", result)
	}
}

// exclusion checks that the holders of a key do not overlap.
func (c *checker) exclusion() {
	for key, runs := range c.runsBy(lockName) {
		var active []*history.Run
		for _, run := range runs {
			c.Cases++
			active = slices.DeleteFunc(active, func(r *history.Run) bool { return span(r.Steps).To < run.Started })
			for _, other := range active {
				switch {
				case !overlap(other.Steps, run.Steps), c.excuse(history.Locks, other, run):
				case !overlap(stepsBeforePause(other), stepsBeforePause(run)):
					c.Excused[pausedPod]++
				default:
					c.violation("%v and %v both held the key %s", other, run, key)
				}
			}
			active = append(active, run)
		}
	}
}

// fences checks that each holder has a higher fence than the previous holder.
func (c *checker) fences() {
	if c.Unfenced {
		return
	}
	for key, runs := range c.runsBy(lockName) {
		for i, run := range runs[1:] {
			c.Cases++
			switch previous := runs[i]; {
			case run.Fence > previous.Fence, c.excuse(history.Locks, previous, run):
			case run.Fence < previous.Fence && len(stepsBeforePause(run)) == 0:
				c.Excused[pausedPod]++
			default:
				c.violation("%v held the key %s after %v", run, key, previous)
			}
		}
	}
}

// grace checks that a master which has lost its locks grants no key during the grace period.
func (c *checker) grace() {
	for _, f := range c.Faults {
		c.Cases += len(f.Paused)
		for _, run := range c.Runs {
			paused := slices.Contains(f.Paused, run.Request.Key) && run.Request.Route != history.Fallback
			if paused && f.Grace.Overlaps(history.Span{From: run.Started, To: run.Started}) {
				c.violation("%v got the key %s %v after its master had restarted", run, run.Request.Key, run.Started-f.Grace.From)
			}
		}
	}
}

// leases checks that no lease is lost while the stores are healthy, also on a throttled pod.
func (c *checker) leases() {
	for _, run := range c.Runs {
		times := slices.Concat([]history.Time{run.Arrived}, run.Steps)
		if run.Lost != 0 {
			times = append(times, run.Lost)
		} else if times[len(times)-1]-run.Started < run.TTL/3 {
			continue // the lease needed no renewal
		}
		held := span(times)
		disturbs := func(f history.Fault) bool {
			return !f.Throttled && held.Overlaps(history.Span{From: f.From, To: f.To + f.Recovery + run.TTL})
		}
		if slices.ContainsFunc(c.Faults, disturbs) {
			continue
		}
		c.Cases++
		switch {
		case run.Lost == 0, c.excuseStall(held):
		case longestGap(times) > run.TTL/2: // a renewal needs the processor about as often as a step
			c.Excused["pod too slow for the TTL"]++
		default:
			c.violation("%v lost the key %s after %v, although the store was healthy", run, run.Request.Key, run.Lost-run.Started)
		}
	}
}

func longestGap(times []history.Time) (longest time.Duration) {
	for i := 1; i < len(times); i++ {
		longest = max(longest, times[i]-times[i-1])
	}
	return longest
}

// lockName returns the same name for runs that must exclude each other.
func lockName(run *history.Run) string {
	switch {
	case len(run.Steps) == 0:
		return ""
	case run.Request.Route == history.Fallback:
		return fmt.Sprint(run.Request.Key, " on pod ", run.Pod)
	}
	return run.Request.Key
}

// stepsBeforePause returns the steps of run, except for a few final steps that
// directly follow a pause in which the lease can have expired. When a process
// continues, its handlers can run before the timer that cancels them.
//
// The pause is measured, because a busy machine also pauses processes.
func stepsBeforePause(run *history.Run) []history.Time {
	const (
		maxLateSteps = 3
		safetyMargin = history.TTL / 100 // between the cancellation and the expiry
	)
	for i := max(0, len(run.Steps)-maxLateSteps); i < len(run.Steps); i++ {
		previous := run.Arrived
		if i > 0 {
			previous = run.Steps[i-1]
		}
		if step := run.Steps[i]; step-previous > safetyMargin && step-run.Arrived > history.TTL*3/4 {
			return run.Steps[:i]
		}
	}
	return run.Steps
}

func span(steps []history.Time) history.Span {
	return history.Span{From: steps[0], To: steps[len(steps)-1]}
}

func overlap(a, b []history.Time) bool { return len(a) > 0 && len(b) > 0 && span(a).Overlaps(span(b)) }
