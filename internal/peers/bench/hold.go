package main

import (
	"cmp"
	"math"
	"slices"
	"time"
)

// A hold is one acquisition of a key. Its times are Unix nanoseconds, because they are compared
// across processes.
type hold struct {
	Requested int64 // before the call of Lock
	From, To  int64 // after Lock returned, and before the call of unlock
	Released  int64 // after unlock returned
	process   int
}

// overlaps counts the holds that began while their key was held. It needs no tolerance, because
// the interval from From to To lies inside the time in which the lock was held.
func overlaps(holds []hold) int {
	holds = slices.SortedFunc(slices.Values(holds), func(a, b hold) int { return cmp.Compare(a.From, b.From) })
	n := 0
	for i, h := range holds {
		if i == 0 {
			continue
		}
		if h.From < holds[i-1].To {
			n++
		}
		holds[i].To = max(h.To, holds[i-1].To)
	}
	return n
}

// between returns the holds that began between two times.
func between(holds []hold, from, to time.Time) []hold {
	return slices.DeleteFunc(slices.Clone(holds), func(h hold) bool {
		return h.From < from.UnixNano() || h.From >= to.UnixNano()
	})
}

func milliseconds(ns int64) float64 { return float64(ns) / float64(time.Millisecond) }

func mean(v []float64) float64 {
	sum := 0.0
	for _, x := range v {
		sum += x
	}
	return sum / float64(len(v))
}

// quantile returns the smallest value that is at least as large as a fraction q of the values.
func quantile(v []float64, q float64) float64 {
	if len(v) == 0 {
		return math.NaN()
	}
	v = slices.Sorted(slices.Values(v))
	return v[max(0, int(math.Ceil(q*float64(len(v))))-1)]
}

func median(v []float64) float64 {
	if len(v) == 0 {
		return math.NaN()
	}
	v = slices.Sorted(slices.Values(v))
	return (v[(len(v)-1)/2] + v[len(v)/2]) / 2
}

func highest(v []float64) float64 { return slices.Max(v) }
