package middleware

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

// deny returns the error with which a stage rejects a request. An empty detail
// selects the default message of the reason.
func deny(reason Reason, detail string, err error) error {
	return &DeniedError{Denial{Reason: reason, Detail: detail, Err: err}}
}

// denyCancelled rejects a request whose lease context ended before the handler started.
func denyCancelled(ctx context.Context) error {
	cause := context.Cause(ctx)
	return &DeniedError{newDenial(cmp.Or(reasonFor(cause), Unavailable), 0, cause)}
}

// reject returns the outcome of a request whose handler will not run because of err.
func (req *request) reject(err error) outcome { return outcome{denial: new(req.denialFor(err))} }

// rejectShared is like reject for the error of an operation that several requests
// share. This request's own cancellation takes precedence.
func (req *request) rejectShared(err error) outcome {
	return req.reject(cmp.Or(context.Cause(req.r.Context()), err))
}

// denialFor converts the error of any stage to a complete Denial.
func (req *request) denialFor(err error) Denial {
	if denied, ok := errors.AsType[*DeniedError](err); ok {
		d := newDenial(denied.Reason, cmp.Or(denied.RetryAfter, req.retryAfter(nil)), denied.Err)
		d.Detail, d.Header, d.Scope = cmp.Or(denied.Detail, d.Detail), denied.Header, denied.Scope
		if d.RetryAfter == maxRetryAfter && d.Header.Get("X-Should-Retry") == "false" {
			d.RetryAfter = finalRetryAfter
		}
		return d
	}
	switch outage, _ := errors.AsType[*lock.UnavailableError](err); {
	case errors.Is(err, lock.ErrBusy):
		return newDenial(Busy, req.retryAfter(err), err)
	case errors.Is(err, lock.ErrQueueFull):
		return newDenial(QueueFull, req.retryAfter(err), err)
	case outage != nil:
		return newDenial(Unavailable, outage.After, err)
	case errors.Is(err, lock.ErrUnavailable):
	case reasonFor(err) != "": // for example, the lease of an outer guard has ended
		return newDenial(reasonFor(err), 0, err)
	case req.r.Context().Err() == context.DeadlineExceeded: // a deadline shorter than WithWait
		return newDenial(Busy, req.retryAfter(err), err)
	}
	return newDenial(Unavailable, 0, err)
}

// retryAfter estimates when the key will be free, using the queue length in err if
// there is one.
func (req *request) retryAfter(err error) time.Duration {
	ahead := 1
	if busy, ok := errors.AsType[*lock.BusyError](err); ok {
		ahead = busy.Ahead
	}
	return req.guard.holds.estimate(req.key, ahead, req.elapsed())
}

// reasonFor returns the Reason for the cause of a lease's context. It returns "" for
// other causes, such as a disconnect.
func reasonFor(cause error) Reason {
	switch {
	case errors.Is(cause, lock.ErrLost):
		return Lost
	case errors.Is(cause, lock.ErrInterrupted):
		return Interrupted
	case errors.Is(cause, lock.ErrMaxHold):
		return MaxHold
	}
	return ""
}

func is[T error](err error) bool {
	_, ok := errors.AsType[T](err)
	return ok
}
