package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"runtime/debug"
	"sync"
)

const maxRunning = 10_000 // messages in one pod, including those that wait

var (
	errClosing    = errors.New("the pod is shutting down")
	errOverloaded = errors.New("the pod has too many messages")
)

// A tracker runs the goroutines of messages, so that a shutdown can wait for them.
type tracker struct {
	all sync.WaitGroup

	mu     sync.Mutex
	count  int
	closed bool
}

// start runs work on a new goroutine, unless it returns errClosing or errOverloaded.
func (t *tracker) start(work func()) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return errClosing
	}
	if t.count >= maxRunning {
		return errOverloaded
	}

	t.count++
	t.all.Go(func() {
		defer t.finish()
		defer logPanic()
		work()
	})
	return nil
}

func (t *tracker) finish() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.count--
}

// close rejects new work.
func (t *tracker) close() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.closed = true
}

// wait waits until all work has ended. Call close first.
func (t *tracker) wait(ctx context.Context) error {
	ended := make(chan struct{})
	go func() {
		t.all.Wait()
		close(ended)
	}()

	select {
	case <-ended:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("answers are still running: %w", ctx.Err())
	}
}

// logPanic recovers from a panic. Outside a handler's goroutine, that panic would end the pod.
func logPanic() {
	if p := recover(); p != nil {
		log.Printf("panic: %v\n%s", p, debug.Stack())
	}
}
