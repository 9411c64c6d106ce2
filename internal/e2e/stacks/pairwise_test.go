package stacks_test

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
)

// A dimension lists the values of one property. Each function sets one value in an S.
type dimension[S any] []func(*S)

func valuesOf[S, V any](values []V, set func(*S, V)) (d dimension[S]) {
	for _, v := range values {
		d = append(d, func(s *S) { set(s, v) })
	}
	return d
}

// A choice is one value of one dimension.
type choice struct{ dimension, value int }

// pairwise returns cases that contain every possible pair of values from two dimensions. The
// result is deterministic. possible also receives incomplete cases.
func pairwise[S any](dimensions []dimension[S], possible func(S) bool) (cases []S) {
	var choices []choice
	for d, values := range dimensions {
		for v := range values {
			choices = append(choices, choice{d, v})
		}
	}
	// Starting with the largest dimensions gives fewer cases.
	slices.SortStableFunc(choices, func(a, b choice) int { return len(dimensions[b.dimension]) - len(dimensions[a.dimension]) })

	build := func(row []choice) (s S) {
		for _, c := range row {
			dimensions[c.dimension][c.value](&s)
		}
		return s
	}
	fits := func(row []choice, c choice) bool {
		taken := slices.ContainsFunc(row, func(other choice) bool { return other.dimension == c.dimension })
		return !taken && possible(build(append(slices.Clip(row), c)))
	}

	uses := pairCounts{}
	for _, a := range choices {
		for _, b := range choices {
			if uses[[2]choice{a, b}] > 0 || !fits([]choice{a}, b) {
				continue
			}
			row := []choice{a, b}
			for len(row) < len(dimensions) {
				candidates := slices.DeleteFunc(slices.Clone(choices), func(c choice) bool { return !fits(row, c) })
				row = append(row, slices.MaxFunc(candidates, func(x, y choice) int { return uses.novelty(row, x) - uses.novelty(row, y) }))
			}
			uses.add(row)
			cases = append(cases, build(row))
		}
	}
	return cases
}

// pairCounts holds the number of cases that contain each pair.
type pairCounts map[[2]choice]int

func (p pairCounts) add(row []choice) {
	for _, a := range row {
		for _, b := range row {
			p[[2]choice{a, b}]++
		}
	}
}

// novelty rates the addition of c to row. New pairs count most, and then rare pairs.
func (p pairCounts) novelty(row []choice, c choice) (score int) {
	for _, other := range row {
		uses := p[[2]choice{other, c}]
		if score -= uses; uses == 0 {
			score += 1000
		}
	}
	return score
}

func TestPairwiseCoversEveryPossiblePair(t *testing.T) {
	var dimensions []dimension[[4]int]
	for d := range 4 {
		dimensions = append(dimensions, valuesOf([]int{1, 2, 3}, func(s *[4]int, v int) { s[d] = v }))
	}

	cases := pairwise(dimensions, func(s [4]int) bool { return s[0] != 1 || s[1] != 1 })
	pairs := map[[2]choice]bool{}
	for _, s := range cases {
		for b := range s {
			for a := range b {
				pairs[[2]choice{{a, s[a]}, {b, s[b]}}] = true
			}
		}
	}
	assert.Len(t, pairs, 6*3*3-1)
	assert.NotContains(t, pairs, [2]choice{{0, 1}, {1, 1}})
	assert.Less(t, len(cases), 20, "of 72 combinations")
}
