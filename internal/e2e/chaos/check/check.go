// Package check compares the history of a chaos run with docs/reference/guarantees.md.
package check

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
)

// A Result is the outcome of one check.
type Result struct {
	Name       string
	Cases      int
	Violations []string
	Excused    map[string]int // number of documented exceptions, by fault
}

// All runs every check.
func All(h *history.History) (results []Result) {
	for _, check := range []struct {
		name string
		run  func(*checker)
	}{
		{"register", (*checker).register},
		{"exclusion", (*checker).exclusion},
		{"fences", (*checker).fences},
		{"responses", (*checker).responses},
		{"resume", (*checker).resume},
		{"effects", (*checker).effects},
		{"results", (*checker).results},
		{"budgets", (*checker).budgets},
		{"slots", (*checker).slots},
		{"recovery", (*checker).recovery},
		{"progress", (*checker).progress},
	} {
		c := checker{h, Result{Name: check.name, Excused: make(map[string]int)}}
		check.run(&c)
		results = append(results, c.Result)
	}
	return results
}

// Failed returns the names of the results that have violations.
func Failed(results []Result) (names []string) {
	for _, r := range results {
		if len(r.Violations) > 0 {
			names = append(names, r.Name)
		}
	}
	return names
}

type checker struct {
	*history.History
	Result
}

func (c *checker) violation(format string, args ...any) {
	c.Violations = append(c.Violations, fmt.Sprintf(format, args...))
}

// excuse reports whether a fault between two conflicting runs may have lost the
// data that prevents the conflict. If so, it counts the case.
func (c *checker) excuse(data history.Loss, first, second *history.Run) bool {
	between := history.Span{From: min(first.Arrived, second.Arrived), To: max(first.Started, second.Started)}
	return c.excuseBy(between, func(f history.Fault) bool { return f.MayLose&data != 0 })
}

// excuseBy reports whether a matching fault overlaps a span. If so, it counts the case.
func (c *checker) excuseBy(during history.Span, matches func(history.Fault) bool) bool {
	for _, f := range c.Faults {
		if matches(f) && f.Overlaps(during) {
			c.Excused[f.Name]++
			return true
		}
	}
	return false
}

// runsBy groups the runs in the order of their start. It omits the group "".
func (c *checker) runsBy(group func(*history.Run) string) map[string][]*history.Run {
	groups := make(map[string][]*history.Run)
	byStart := func(a, b *history.Run) int { return cmp.Compare(a.Started, b.Started) }
	for _, run := range slices.SortedFunc(slices.Values(c.Runs), byStart) {
		if name := group(run); name != "" {
			groups[name] = append(groups[name], run)
		}
	}
	return groups
}

func (c *checker) recovery() {
	for _, f := range c.Faults {
		c.Cases++
		for _, name := range f.Stuck {
			c.violation("%s was not usable in time after fault %d (%s)", name, c.Cases, f.Name)
		}
	}
}

// progress fails a run that passes the other checks only because little happened.
func (c *checker) progress() {
	const minPercent, minPercentPerRoute = 10, 1
	sent, successful := make(map[history.Route]int), make(map[history.Route]int)
	for _, resp := range c.Responses {
		sent[resp.Request.Route]++
		if resp.Succeeded() {
			successful[resp.Request.Route]++
		}
	}
	total := 0
	for route, n := range sent {
		c.Cases++
		if total += successful[route]; successful[route]*100 < minPercentPerRoute*n {
			c.violation("only %d of %d requests to /%s succeeded", successful[route], n, route)
		}
	}
	if total*100 <= minPercent*len(c.Responses) {
		c.violation("only %d of %d requests succeeded", total, len(c.Responses))
	}
}
