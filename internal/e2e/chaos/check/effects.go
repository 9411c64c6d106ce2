package check

import (
	"slices"
	"time"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
)

const (
	exitedPod  = "lost record of an exited pod"
	lostCommit = "commit that the standby lacked"
)

// effects checks that the handler started at most once per Idempotency-Key. On the
// transactional route only a commit counts, and each success must have one.
func (c *checker) effects() {
	for _, resp := range c.Responses {
		if resp.Request.Route != history.Transaction || len(resp.Events) == 0 {
			continue
		}
		if !slices.Contains(c.Committed, resp.RunID()) && !c.excuseLostCommit(resp.RunID()) {
			c.violation("request %s received the response of the uncommitted run %s", resp.Request.Body.Text, resp.RunID())
		}
	}
	for key, runs := range c.runsBy(c.effectName) {
		c.Cases++
		for i, run := range runs[1:] {
			if !c.excuse(history.Claims, runs[i], run) && !c.excuseExit(runs[i], run) {
				c.violation("the Idempotency-Key %s caused %v and %v", key, runs[i], run)
			}
		}
	}
}

// excuseLostCommit reports whether a failover has lost the transaction of a run. If so, it counts the case.
func (c *checker) excuseLostCommit(runID string) bool {
	lost := slices.Contains(c.LostCommits, runID)
	if lost {
		c.Excused[lostCommit]++
	}
	return lost
}

// excuseExit reports whether a fault between two runs has lost records, and the pod of the first
// run had exited by then. Only that pod could restore the claim. If so, it counts the case.
func (c *checker) excuseExit(first, second *history.Run) bool {
	if first.Request.Route == history.Transaction {
		return false // The record and the commit are lost only together.
	}

	between := history.Span{From: first.Started, To: second.Started}
	exited := false
	for _, f := range c.Faults {
		if !f.Overlaps(between) {
			continue
		}
		exited = exited || f.Ended(first.Pod)
		if exited && f.MayLose&history.Results != 0 {
			c.Excused[exitedPod]++
			return true
		}
	}
	return false
}

func (c *checker) effectName(run *history.Run) string {
	if run.Request.Route == history.Transaction && !slices.Contains(c.Committed, run.ID) {
		return ""
	}
	return run.Request.IdempotencyKey
}

// results checks that the retry of a successful request receives the same response.
func (c *checker) results() {
	runs := c.runsBy(func(run *history.Run) string { return run.ID })
	for _, retry := range c.Retries {
		c.Cases++
		run, resp := runs[retry.RunID][0], retry.Last
		if resp.Succeeded() && slices.Equal(resp.Events, events(run)) {
			continue
		}
		if !c.excuseLostResult(run, resp.To) {
			c.violation("request %s succeeded in %v, but its retry received %d %q instead of a replay", run.Request.Body.Text, run, resp.Status, resp.Reason)
		}
	}
}

// excuseLostResult reports whether a fault may have lost the result of run by a time. If so, it counts the case.
func (c *checker) excuseLostResult(run *history.Run, by history.Time) bool {
	if run.Request.Route == history.Transaction { // It stores the result before the client receives it.
		return c.excuseLostCommit(run.ID)
	}
	return c.excuseBy(history.Span{From: run.Arrived, To: by}, func(f history.Fault) bool {
		return slices.Contains(f.KilledPods, run.Pod) || f.MayLose&history.Results != 0
	})
}

// outcomes checks that no retry gets the final outcome_unknown for a result that is stored later.
func (c *checker) outcomes() {
	responses := slices.Clone(c.Responses)
	for _, retry := range c.Retries {
		responses = append(responses, retry.Last)
	}
	runs, unknown := c.runsBy(func(run *history.Run) string { return run.ID }), make(map[history.Request][]history.Response)
	for _, resp := range responses {
		if resp.Reason == "outcome_unknown" {
			unknown[resp.Request] = append(unknown[resp.Request], resp)
		}
	}
	checked := make(map[string]bool)
	for _, replay := range responses {
		if !replay.Replayed || !replay.Succeeded() || len(replay.Events) == 0 || checked[replay.RunID()] {
			continue
		}
		checked[replay.RunID()] = true
		c.Cases++
		run := runs[replay.RunID()][0]
		for _, resp := range unknown[replay.Request] {
			during := history.Span{From: run.Arrived, To: resp.To}
			switch {
			case resp.To < run.Started, resp.From > replay.To: // a claim or the result was lost; see effects and results
			case c.excuseBy(during, func(f history.Fault) bool { return f.MayLose&history.Contact != 0 }):
			default:
				c.violation("request %s received outcome_unknown, although %v stored its result later", run.Request.Body.Text, run)
			}
		}
	}
}

func events(run *history.Run) (all []string) {
	for step := range run.Request.Body.Steps {
		all = append(all, run.Request.Event(run.ID, step))
	}
	return all
}

// budgets checks that no user had more runs than the limit of the route allows.
func (c *checker) budgets() {
	for user, runs := range c.runsBy(budgetName) {
		c.Cases++
		for i, run := range runs {
			earlier, limit := runs[:i], history.RunsPerBudget
			if run.Request.Route == history.Concurrent {
				earlier, limit = holdingSlots(earlier, run.Started), history.ConcurrentRuns
			}
			if len(earlier) >= limit && !c.excuse(history.Budgets, earlier[len(earlier)-limit], run) {
				c.violation("%v exceeded the limit of %d runs for the user %s", run, limit, user)
			}
		}
	}
}

func budgetName(run *history.Run) string {
	switch run.Request.Route {
	case history.Requests, history.Rate, history.Tokens, history.Cost, history.Transport, history.Concurrent:
		return run.Request.User
	}
	return ""
}

// holdingSlots returns the runs that were still working at a time, and whose slots
// cannot have expired.
func holdingSlots(runs []*history.Run, at history.Time) (holding []*history.Run) {
	const slotTTL = 10 * time.Second
	for _, run := range runs {
		if len(run.Steps) > 0 && span(run.Steps).To > at && at-run.Arrived < slotTTL {
			holding = append(holding, run)
		}
	}
	return holding
}
