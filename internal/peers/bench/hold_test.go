package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

func TestOverlaps(t *testing.T) {
	for _, c := range []struct {
		name  string
		holds []hold
		want  int
	}{
		{"no holds", nil, 0},
		{"sequential", []hold{{From: 10, To: 20}, {From: 20, To: 30}, {From: 1, To: 2}}, 0},
		{"overlap of a nanosecond", []hold{{From: 20, To: 30}, {From: 10, To: 21}}, 1},
		{"identical times", []hold{{From: 10, To: 20}, {From: 10, To: 20}}, 1},
		{"two holds inside another", []hold{{From: 10, To: 99}, {From: 20, To: 30}, {From: 40, To: 50}, {From: 99, To: 100}}, 2},
	} {
		assert.Equal(t, c.want, overlaps(c.holds), c.name)
	}
}

func TestQuantile(t *testing.T) {
	v := []float64{40, 10, 30, 20}
	for _, c := range []struct{ q, want float64 }{{0, 10}, {0.25, 10}, {0.26, 20}, {0.5, 20}, {0.99, 40}, {1, 40}} {
		assert.Equal(t, c.want, quantile(v, c.q), "%v", c.q)
	}
	assert.Equal(t, 25.0, median(v))
	assert.Equal(t, 20.0, median(v[1:]))
	for _, f := range []float64{quantile(nil, 0.5), median(nil), mean(nil)} {
		assert.NotEqual(t, f, f, "NaN")
	}
}

func TestBetween(t *testing.T) {
	at := time.Unix(0, 100)
	holds := []hold{{From: 99}, {From: 100}, {From: 109}, {From: 110}}
	assert.Equal(t, holds[1:3], between(holds, at, at.Add(10)))
}
