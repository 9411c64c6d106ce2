package check_test

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/e2e/chaos/check"
	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
)

const ms = time.Millisecond

// run returns a run that makes a step every 10 ms, and then the late steps.
func run(fence uint64, from, to history.Time, late ...history.Time) *history.Run {
	r := &history.Run{Fence: fence, Arrived: from, Started: from}
	for step := from; step <= to; step += 10 * ms {
		r.Steps = append(r.Steps, step)
	}
	r.Steps = append(r.Steps, late...)
	return r
}

func runs(route history.Route, list ...*history.Run) history.History {
	for _, r := range list {
		r.Request = history.Request{Route: route, Key: "k", User: "ann", IdempotencyKey: "i"}
	}
	return history.History{Runs: list}
}

func withFault(h history.History, mayLose history.Loss, at history.Time) history.History {
	h.Faults = []history.Fault{{Span: history.Span{From: at, To: at}, MayLose: mayLose}}
	return h
}

func received(status int, cleanEnd bool, events ...string) history.History {
	req := history.Request{Key: "k", User: "ann", Body: history.Body{Text: "x", Steps: 2}}
	return history.History{Responses: []history.Response{{Request: req, Status: status, CleanEnd: cleanEnd, Events: events}}}
}

// retried returns a history in which run A on pod 0 succeeded, and a retry ended at 50 ms.
func retried(status int, events ...string) history.History {
	resp := received(status, true, events...).Responses[0]
	resp.To = 50 * ms
	return history.History{Runs: []*history.Run{{ID: "A", Request: resp.Request}}, Retries: []history.Retry{{RunID: "A", Last: resp}}}
}

func withKill(h history.History, pod int) history.History {
	h.Faults = []history.Fault{{KilledPods: []int{pod}}}
	return h
}

// withFaults returns h with faults that follow one another from 31 ms on.
func withFaults(h history.History, faults ...history.Fault) history.History {
	for i, f := range faults {
		f.From = time.Duration(31+i) * ms
		f.To = f.From
		h.Faults = append(h.Faults, f)
	}
	return h
}

// failedOver returns a history in which the transaction A succeeded, and run B answered its retry after a failover.
func failedOver(lostCommits ...string) history.History {
	h := withFault(retried(200, "B 0 k ann x", "B 1 k ann x"), history.Results, 20*ms)
	h.Runs[0].Request.Route = history.Transaction
	h.Responses = []history.Response{{Request: h.Runs[0].Request, Events: []string{"A 0 k ann x"}}}
	h.LostCommits = lostCommits
	return h
}

// unknownAt returns a history in which a retry got outcome_unknown, and another one a replay at 50 ms.
func unknownAt(at history.Time) history.History {
	h := retried(200, "A 0 k ann x", "A 1 k ann x")
	h.Retries[0].Last.Replayed = true
	h.Responses = []history.Response{{Span: history.Span{From: at, To: at}, Request: h.Runs[0].Request, Reason: "outcome_unknown"}}
	return h
}

// rejectedDuringFault returns a history in which the key k got 503 during a fault that spared some keys.
func rejectedDuringFault(stalls []history.Span, spared ...string) history.History {
	h := received(503, true)
	h.Responses[0].Request.Route = history.Lock
	h.Faults, h.Stalls = []history.Fault{{Spared: spared}}, stalls
	return h
}

// startedAfterRestart returns a history in which a run gets the key k at 40 ms, and a grace period ends at end.
func startedAfterRestart(route history.Route, end history.Time, paused string) history.History {
	h := runs(route, run(1, 40*ms, 40*ms))
	h.Faults = []history.Fault{{Paused: []string{paused}, Grace: history.Span{To: end}}}
	return h
}

// lostAt returns a history in which a run works for two seconds, and then loses its lease.
func lostAt(at history.Time, faults ...history.Fault) history.History {
	r := run(1, 0, 2000*ms)
	r.TTL, r.Lost = history.TTL, at
	return history.History{Runs: []*history.Run{r}, Faults: faults}
}

func TestChecks(t *testing.T) {
	sequential := runs(history.Lock, run(1, 0, 30*ms), run(2, 40*ms, 70*ms))
	overlapping := runs(history.Lock, run(1, 0, 50*ms), run(2, 40*ms, 70*ms))
	overspent := runs(history.Tokens, slices.Repeat([]*history.Run{run(1, 0, 0)}, history.RunsPerBudget+1)...)
	resumed := received(200, false, "A 0 k ann x", "A 2 k ann x")
	resumed.Responses[0].Resumed = true
	transactions := runs(history.Transaction, &history.Run{ID: "A"}, &history.Run{ID: "B"}).Runs
	full := slices.Repeat([]*history.Run{run(1, 2000*ms, 4000*ms)}, history.PoolSize)
	withFullPool := func(other *history.Run) history.History {
		return runs(history.Slots, append(slices.Clone(full), other)...)
	}
	successor := run(2, 2000*ms, 4000*ms)
	crash := history.Fault{MayLose: history.Results}
	kill := history.Fault{KilledPods: []int{0}}

	for _, tt := range []struct {
		check, name         string
		history             history.History
		violations, excused int
	}{
		{"register", "chain", history.History{Swaps: []history.Swap{{New: "a"}, {Old: "a", New: "b"}}}, 0, 0},
		{"register", "lost update", withFault(history.History{Swaps: []history.Swap{{New: "a"}, {New: "b"}}}, history.Locks, 0), 1, 0},
		{"exclusion", "sequential", sequential, 0, 0},
		{"exclusion", "overlap", overlapping, 1, 0},
		{"exclusion", "lost lock", withFault(overlapping, history.Locks, 20*ms), 0, 1},
		{"exclusion", "lock lost afterwards", withFault(overlapping, history.Locks, 45*ms), 1, 0},
		{"exclusion", "other data lost", withFault(overlapping, history.Records, 20*ms), 1, 0},
		{"exclusion", "stops after a pause", runs(history.Lock, run(1, 0, 0, 3000*ms), successor), 0, 1},
		{"exclusion", "continues after a pause", runs(history.Lock, run(1, 0, 0, 3000*ms, 3050*ms, 3100*ms, 3150*ms), successor), 1, 0},
		{"exclusion", "pause within the TTL", runs(history.Lock, run(1, 1900*ms, 1900*ms, 2500*ms), successor), 1, 0},
		{"exclusion", "cancelled late", runs(history.Lock, run(1, 0, 2010*ms), successor), 1, 0},
		{"fences", "rising", sequential, 0, 0},
		{"fences", "equal", runs(history.Lock, run(2, 0, 0), successor), 1, 0},
		{"fences", "falling", runs(history.Lock, run(3, 0, 0), successor), 1, 0},
		{"fences", "Locker without fences", history.History{Runs: runs(history.Lock, run(0, 0, 0), run(0, 40*ms, 40*ms)).Runs, Unfenced: true}, 0, 0},
		{"grace", "during the period", startedAfterRestart(history.Lock, 50*ms, "k"), 1, 0},
		{"grace", "after the period", startedAfterRestart(history.Lock, 30*ms, "k"), 0, 0},
		{"grace", "other master", startedAfterRestart(history.Lock, 50*ms, "other"), 0, 0},
		{"grace", "fallback", startedAfterRestart(history.Fallback, 50*ms, "k"), 0, 0},
		{"leases", "kept", lostAt(0), 0, 0},
		{"leases", "lost without a fault", lostAt(2010 * ms), 1, 0},
		{"leases", "lost on a throttled pod", lostAt(2010*ms, history.Fault{Throttled: true}), 1, 0},
		{"leases", "lost in an outage", lostAt(2010*ms, history.Fault{}), 0, 0},
		{"leases", "lost in a long pause", lostAt(4000 * ms), 0, 1},
		{"responses", "complete", received(200, true, "A 0 k ann x", "A 1 k ann x"), 0, 0},
		{"responses", "aborted", received(200, false, "A 0 k ann x"), 0, 0},
		{"responses", "truncated", received(200, true, "A 0 k ann x"), 1, 0},
		{"responses", "two runs", received(200, true, "A 0 k ann x", "B 1 k ann x"), 1, 0},
		{"responses", "gap", received(200, false, "A 1 k ann x"), 1, 0},
		{"responses", "other user", received(200, false, "A 0 k bob x"), 1, 0},
		{"responses", "unexpected status", received(404, true), 1, 0},
		{"resume", "gap", resumed, 1, 0},
		{"effects", "one commit", history.History{Runs: transactions, Committed: []string{"B"}}, 0, 0},
		{"effects", "two commits", history.History{Runs: transactions, Committed: []string{"A", "B"}}, 1, 0},
		{"effects", "twice", sequential, 1, 0},
		{"effects", "lost record", withFault(sequential, history.Records, 35*ms), 0, 1},
		{"effects", "restored claim", withFault(sequential, history.Results, 35*ms), 1, 0},
		{"effects", "pod killed before a crash", withFaults(sequential, kill, crash), 0, 1},
		{"effects", "pod shut down before a crash", withFaults(sequential, history.Fault{ShutDownPods: []int{0}}, crash), 0, 1},
		{"effects", "another pod killed before a crash", withFaults(sequential, history.Fault{KilledPods: []int{1}}, crash), 1, 0},
		{"effects", "pod killed after a crash", withFaults(sequential, crash, kill), 1, 0},
		{"effects", "pod killed without a crash", withFaults(sequential, kill), 1, 0},
		{"effects", "lost commit", failedOver("A"), 0, 1},
		{"effects", "response without a commit", failedOver(), 1, 0},
		{"results", "lost commit", failedOver("A"), 0, 1},
		{"results", "another commit lost", failedOver("C"), 1, 0},
		{"results", "replayed", retried(200, "A 0 k ann x", "A 1 k ann x"), 0, 0},
		{"results", "rejected", retried(409), 1, 0},
		{"results", "another run", retried(200, "B 0 k ann x", "B 1 k ann x"), 1, 0},
		{"results", "lost record", withFault(retried(409), history.Records, 20*ms), 0, 1},
		{"results", "record lost afterwards", withFault(retried(409), history.Records, 60*ms), 1, 0},
		{"results", "pod killed", withKill(retried(409), 0), 0, 1},
		{"results", "another pod killed", withKill(retried(409), 1), 1, 0},
		{"outcomes", "unknown before the replay", unknownAt(20 * ms), 1, 0},
		{"outcomes", "unknown after the replay", unknownAt(60 * ms), 0, 0},
		{"outcomes", "failover", withFault(unknownAt(20*ms), history.Records, 10*ms), 1, 0},
		{"outcomes", "isolated pod", withFault(unknownAt(20*ms), history.Contact, 10*ms), 0, 1},
		{"shards", "shard with the fault", rejectedDuringFault(nil, "other"), 0, 0},
		{"shards", "other shard", rejectedDuringFault(nil, "k"), 1, 0},
		{"shards", "stalled machine", rejectedDuringFault([]history.Span{{}}, "k"), 0, 1},
		{"budgets", "within the limit", history.History{Runs: overspent.Runs[1:]}, 0, 0},
		{"budgets", "over the limit", overspent, 1, 0},
		{"budgets", "lost count", withFault(overspent, history.Budgets, 0), 0, 1},
		{"budgets", "freed slot", runs(history.Concurrent, run(1, 0, 10*ms), run(1, 0, 50*ms), run(1, 20*ms, 50*ms)), 0, 0},
		{"budgets", "no free slot", runs(history.Concurrent, run(1, 0, 30*ms), run(1, 0, 50*ms), run(1, 20*ms, 50*ms)), 1, 0},
		{"slots", "freed slot", withFullPool(run(1, 0, 1990*ms)), 0, 0},
		{"slots", "no free slot", withFullPool(run(1, 3000*ms, 3000*ms)), 1, 0},
		{"slots", "cancelled late", withFullPool(run(1, 0, 2010*ms)), 1, 0},
		{"slots", "stops after a pause", withFullPool(run(1, 0, 0, 3000*ms)), 0, 1},
		{"slots", "lost pool", withFault(withFullPool(run(1, 3000*ms, 3000*ms)), history.Pools, 2500*ms), 0, 1},
		{"recovery", "stuck key", history.History{Faults: []history.Fault{{Stuck: []string{"key k"}}}}, 1, 0},
		{"progress", "no requests", history.History{}, 1, 0},
		{"progress", "only denials", received(503, true), 2, 0},
	} {
		t.Run(tt.check+"/"+tt.name, func(t *testing.T) {
			results := check.All(&tt.history)
			result := results[slices.IndexFunc(results, func(r check.Result) bool { return r.Name == tt.check })]
			assert.Len(t, result.Violations, tt.violations)
			assert.Len(t, result.Excused, tt.excused)
		})
	}
}
