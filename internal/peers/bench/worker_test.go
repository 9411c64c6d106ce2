package main

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

type lockFunc func(ctx context.Context, key string) (func() error, error)

func (f lockFunc) Lock(ctx context.Context, key string) (func() error, error) {
	return f(ctx, key)
}

var errTest = errors.New("test")

func unlocked() error { return nil }

// newWorker returns a worker whose instructions are already queued.
func newWorker(t task, l locker, instructions ...string) *worker {
	w := &worker{task: t, locker: l, instructions: make(chan string, len(instructions)), out: json.NewEncoder(io.Discard)}
	for _, instruction := range instructions {
		w.instructions <- instruction
	}
	return w
}

func TestCrowdDoesNotCountTimeoutsAsFailures(t *testing.T) {
	var calls atomic.Int64
	l := lockFunc(func(ctx context.Context, _ string) (func() error, error) {
		switch calls.Add(1) {
		case 1:
			return unlocked, nil
		case 2:
			return func() error { return errTest }, nil
		case 3:
			return nil, errTest
		}
		<-ctx.Done()
		return nil, ctx.Err()
	})

	w := newWorker(task{Goroutines: 5, Time: 100 * time.Millisecond}, l, "go")
	w.crowd()
	assert.Len(t, w.report.Holds, 2)
	assert.Len(t, w.report.FailedWaits, 3)
	assert.Equal(t, 2, w.report.Failures)
	assert.Equal(t, "test", w.report.Failure)
	assert.GreaterOrEqual(t, w.report.Took, w.Time)
}
