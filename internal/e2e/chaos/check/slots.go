package check

import (
	"slices"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
)

// slots checks that no pool had more concurrent runs than slots.
func (c *checker) slots() {
	for pool, runs := range c.runsBy(poolName) {
		var active []*history.Run
		for _, run := range runs {
			c.Cases++
			active = slices.DeleteFunc(active, func(r *history.Run) bool { return span(r.Steps).To < run.Started })
			active = append(active, run)
			switch {
			case maxConcurrent(active, run, func(r *history.Run) []history.Time { return r.Steps }) <= history.PoolSize:
			case c.excuse(history.Pools, active[0], run):
			case maxConcurrent(active, run, stepsBeforePause) <= history.PoolSize:
				c.Excused[pausedPod]++
			default:
				c.violation("%v exceeded the %d slots of the pool %s", run, history.PoolSize, pool)
			}
		}
	}
}

// maxConcurrent returns the highest number of runs that worked together with latest.
func maxConcurrent(runs []*history.Run, latest *history.Run, steps func(*history.Run) []history.Time) (most int) {
	for _, first := range runs { // the number rises only at the first step of a run
		moment, n := first.Steps[:1], 0
		for _, run := range runs {
			if overlap(steps(run), moment) && overlap(steps(latest), moment) {
				n++
			}
		}
		most = max(most, n)
	}
	return most
}

func poolName(run *history.Run) string {
	if route := run.Request.Route; len(run.Steps) > 0 && (route == history.Slots || route == history.LongSlots) {
		return string(route)
	}
	return ""
}
