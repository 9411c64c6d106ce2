// Package check compares the history of a chaos run with docs/reference/guarantees.md.
package check

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"time"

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
		{"grace", (*checker).grace},
		{"leases", (*checker).leases},
		{"responses", (*checker).responses},
		{"resume", (*checker).resume},
		{"effects", (*checker).effects},
		{"results", (*checker).results},
		{"outcomes", (*checker).outcomes},
		{"budgets", (*checker).budgets},
		{"slots", (*checker).slots},
		{"shards", (*checker).shards},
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

// excuseStall reports whether the machine stalled in a span. If so, it counts the case.
func (c *checker) excuseStall(during history.Span) bool {
	stalled := slices.ContainsFunc(c.Stalls, during.Overlaps)
	if stalled {
		c.Excused["stalled machine"]++
	}
	return stalled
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

// shards checks that a fault of one shard fails no request that needs only another shard.
func (c *checker) shards() {
	// The other routes also need the shard of a budget or a pool.
	routes := []history.Route{history.Lock, history.Register, history.Interrupt, history.Join, history.Replay, history.JoinReplay, history.Resume}
	for _, f := range c.Faults {
		for _, resp := range c.Responses {
			req := resp.Request
			if resp.From < f.From || resp.To > f.To+f.Recovery || !slices.Contains(f.Spared, req.Key) || !slices.Contains(routes, req.Route) {
				continue
			}
			c.Cases++
			// A circuit breaker stays open for a moment after a stall.
			if resp.Status == http.StatusServiceUnavailable && !c.excuseStall(history.Span{From: resp.From - time.Second, To: resp.To}) {
				c.violation("request %s received 503 %q, although the fault %q was on another shard", req.Body.Text, resp.Reason, f.Name)
			}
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
