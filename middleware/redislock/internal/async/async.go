// Package async provides the small concurrency helpers that redislock's packages share.
package async

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
)

// Poll reports whether done becomes true within about d. It is for rare, short waits
// that do not justify a signal on a hot path.
func Poll(ctx context.Context, d time.Duration, done func() bool) bool {
	ctx, cancel := lag.WithTimeout(ctx, d)
	defer cancel()
	for !done() {
		if !base.Sleep(ctx, 2*time.Millisecond) {
			return done()
		}
	}
	return true
}

// A Group is a WaitGroup that refuses new tasks after Close.
type Group struct {
	mu     sync.Mutex
	closed bool
	tasks  sync.WaitGroup
}

// Enter begins a task, which must end with Leave. It returns false after Close.
func (g *Group) Enter() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.tasks.Add(1)
	}
	return !g.closed
}

// Leave ends a task.
func (g *Group) Leave() { g.tasks.Done() }

// Go runs f as a task in a new goroutine. After Close it only returns false.
func (g *Group) Go(f func()) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.tasks.Go(f)
	}
	return !g.closed
}

// Close refuses new tasks and waits for the running ones.
func (g *Group) Close() {
	g.mu.Lock()
	g.closed = true
	g.mu.Unlock()
	g.tasks.Wait()
}

// A Flag is a boolean that goroutines can wait for.
type Flag struct {
	mu sync.Mutex
	ch chan struct{} // closed while the flag is set
}

// NewFlag returns a Flag that is not set.
func NewFlag() *Flag { return &Flag{ch: make(chan struct{})} }

// Done returns a channel that is closed when the flag is set.
func (f *Flag) Done() <-chan struct{} {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.ch
}

// IsSet returns the flag's value.
func (f *Flag) IsSet() bool { return base.IsClosed(f.Done()) }

// Set stores value and reports whether the flag changed.
func (f *Flag) Set(value bool) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	switch {
	case value == base.IsClosed(f.ch):
		return false
	case value:
		close(f.ch)
	default:
		f.ch = make(chan struct{})
	}
	return true
}

const (
	firstBackoff = 10 * time.Millisecond
	// MaxBackoff is the longest pause of a [Backoff].
	MaxBackoff = 500 * time.Millisecond
)

// A Backoff produces jittered pauses that grow by half each time. Its value is the
// upper bound of the next pause. The zero value starts at 10 ms.
type Backoff time.Duration

// Next returns the next pause. The jitter separates processes that failed together.
func (b *Backoff) Next() time.Duration {
	d := cmp.Or(time.Duration(*b), firstBackoff)
	*b = Backoff(min(d*3/2, MaxBackoff))
	return base.Jitter(d)
}
