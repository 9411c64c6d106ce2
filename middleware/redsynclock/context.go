package redsynclock

import (
	"context"
	"time"
)

// timeoutFactor is the share of the TTL after which redsync ends an attempt, or the undoing of one.
// Its default allows a TTL of a second only 50 ms.
const timeoutFactor = 0.8

type attemptKey struct{}

// contextForRedsync adds a to the context of its call.
//
// redsync derives a context with its own timeout, and package context starts a goroutine to link that
// context to ctx. If ctx ends first anyway, the commands can use ctx itself, so redsync gets a context
// that needs no link.
func (a *attempt) contextForRedsync(ctx context.Context) context.Context {
	deadline, limited := ctx.Deadline()
	redsyncTimeout := time.Duration(timeoutFactor * float64(a.claim.TTL))
	if !limited || time.Until(deadline) >= redsyncTimeout {
		return context.WithValue(ctx, attemptKey{}, a)
	}

	a.call = ctx
	return attemptContext{a}
}

// commandContext returns the context for a command that redsync has sent with ctx.
func commandContext(ctx context.Context) context.Context {
	if a, ok := ctx.Value(attemptKey{}).(*attempt); ok && a.call != nil {
		return a.call
	}
	return ctx
}

// An attemptContext carries an attempt through redsync. It is never cancelled, but it has the
// call's deadline, so that redsync starts no timer.
type attemptContext struct{ attempt *attempt }

func (c attemptContext) Deadline() (time.Time, bool) { return c.attempt.call.Deadline() }
func (attemptContext) Done() <-chan struct{}         { return nil }
func (attemptContext) Err() error                    { return nil }

func (c attemptContext) Value(key any) any {
	if key == (attemptKey{}) {
		return c.attempt
	}
	return c.attempt.call.Value(key)
}
