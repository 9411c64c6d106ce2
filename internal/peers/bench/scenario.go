package main

import (
	"cmp"
	"context"
	"time"
)

// A scenario is one table: a row for each peer that takes part, with the figures
// that measure returns.
type scenario struct {
	id      string
	title   string
	columns []column
	measure measurement
	limited bool // whether the table has a row for limit
	http    bool // whether the rows are the gin middleware in guards
}

type measurement func(context.Context, *bench, peer) (sample, error)

var scenarios = []scenario{
	{
		id:      "b",
		title:   "one key, 3 processes × 16 goroutines, held for 1 ms; waits in ms",
		columns: contention,
		measure: contended,
		limited: true,
	},
	{
		id:    "f",
		title: "5,000 concurrent callers, one process, pool of 10, one key held for 1 ms; each waits for 10 s at most",
		columns: []column{
			{heading: "served %", digits: 1, best: highest}, {heading: "last answer s", digits: 1},
			{heading: "late ms", digits: 1, merge: highest}, {heading: "unlock ms", digits: 1, merge: highest},
			{heading: "sent/lock", digits: 2},
		},
		measure: crowding,
	},
	{
		id:      "h",
		title:   "HTTP through gin, one user per connection: requests/s and p99 in ms by the number of connections",
		columns: httpColumns,
		measure: overHTTP(0),
		http:    true,
	},
	{
		id:      "i",
		title:   "as h, with 1 ms added to each round trip to Redis",
		columns: httpColumns,
		measure: overHTTP(time.Millisecond),
		http:    true,
	},
}

var httpColumns = []column{
	{heading: "64", best: highest}, {heading: "p99", digits: 1},
	{heading: "640", best: highest}, {heading: "p99", digits: 1},
}

// contention lists the columns of contended. "p99÷turns" divides the p99 by the wait of the last
// caller if callers are served in order of arrival.
var contention = []column{
	{heading: "locks/s", best: highest, limited: true},
	{heading: "p50", digits: 1}, {heading: "p99", digits: 1}, {heading: "max", digits: 1, merge: highest}, {heading: "p99÷turns", digits: 2},
	{heading: "sent/lock", digits: 2}, {heading: "all/lock", digits: 2},
	{heading: "max÷min process", digits: 2},
}

// A column is one figure of a sample.
type column struct {
	heading string
	digits  int                     // number of decimal places
	merge   func([]float64) float64 // combines the runs; nil selects the median
	best    func([]float64) float64 // selects the best peer; if set, a column "× best" follows
	limited bool                    // whether a column "× limit" follows
}

// A sample is the result of one peer in one run.
type sample struct {
	figures  []float64 // in the order of the columns
	overlaps int       // number of holds that began while their key was held
	failures int       // number of failed calls of Lock and unlock
	failure  string    // error message of one failed call
}

// check adds the failures and overlaps in reports to s, and returns the holds of all processes.
func (s *sample) check(reports []report) []hold {
	var all []hold
	for i, r := range reports {
		for _, h := range r.Holds {
			h.process = i
			all = append(all, h)
		}
		s.add(sample{failures: r.Failures, failure: r.Failure})
	}
	s.overlaps += overlaps(all)
	return all
}

// add adds the failures and overlaps of o to s.
func (s *sample) add(o sample) {
	s.overlaps += o.overlaps
	s.failures += o.failures
	s.failure = cmp.Or(s.failure, o.failure)
}
