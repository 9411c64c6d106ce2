package lag

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// WithTimeout is like [context.WithTimeout], but the timeout grows with the lag. After the timeout,
// Err returns one of the errors that [NewTimer] describes, also in derived contexts.
//
// Deadline returns a time that moves with the lag. A library that copies the deadline to a socket
// must use a [Conn].
func WithTimeout(parent context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	c := newContext(parent)
	c.timer.Start(timeout)
	return c, c.cancel
}

// A Context is the context of [WithTimeout] and of a [Pool].
type Context struct {
	// Values come from the parent and not from ended. Otherwise package context would attach
	// derived contexts to ended, and they would report a timeout as context.Canceled.
	context.Context
	ended context.Context
	end   context.CancelCauseFunc
	timer Timer
}

func newContext(parent context.Context) *Context {
	c := &Context{Context: parent}
	c.ended, c.end = context.WithCancelCause(parent)
	c.timer.expired = c.end
	return c
}

// Remaining returns the rest of the timeout.
func (c *Context) Remaining() time.Duration { return c.timer.Remaining() }

func (c *Context) cancel() {
	c.timer.Stop()
	c.end(nil)
}

// Done implements [context.Context].
func (c *Context) Done() <-chan struct{} { return c.ended.Done() }

// Err implements [context.Context].
func (c *Context) Err() error {
	err := c.ended.Err()
	if err == nil {
		return nil
	}
	if cause := context.Cause(c.ended); cause == context.DeadlineExceeded || cause == ErrOverloaded {
		return cause
	}
	return err
}

// Deadline implements [context.Context].
func (c *Context) Deadline() (time.Time, bool) {
	left := c.timer.Remaining()
	own := time.Now().Add(left)
	if parent, ok := c.Context.Deadline(); ok && parent.Before(own) {
		return parent, true
	}
	return own, true
}

// AfterFunc lets package context derive a context without starting a goroutine.
func (c *Context) AfterFunc(f func()) (stop func() bool) { return context.AfterFunc(c.ended, f) }

// A Pool replaces [WithTimeout] on a hot path. It reuses the contexts that have not expired. The zero
// value is ready to use.
type Pool struct{ contexts sync.Pool }

// Get returns a context without a parent that expires after timeout.
func (p *Pool) Get(timeout time.Duration) *Context {
	c, ok := p.contexts.Get().(*Context)
	if !ok {
		c = newContext(context.Background())
	}
	c.timer.Start(timeout)
	return c
}

// Put ends the timeout of c. It does not cancel c.
func (p *Pool) Put(c *Context) {
	c.timer.Stop()
	if c.Err() == nil {
		p.contexts.Put(c)
	}
}

// A Witness counts the replies of one store. The zero value is ready to use.
type Witness struct{ replies atomic.Uint64 }

// Replied records a reply.
func (w *Witness) Replied() { w.replies.Add(1) }

// WithTimeout is like [WithTimeout]. If the lag has doubled the wait while the store replied to other
// calls, the error is [ErrOverloaded], because the call has probably waited inside the process.
func (w *Witness) WithTimeout(parent context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	c := newContext(parent)
	start, replies := time.Now(), w.replies.Load()
	c.timer.expired = func(err error) {
		if time.Since(start) > 2*timeout && w.replies.Load() != replies {
			err = ErrOverloaded
		}
		c.end(err)
	}
	c.timer.Start(timeout)
	return c, c.cancel
}
