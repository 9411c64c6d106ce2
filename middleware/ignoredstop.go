package middleware

import (
	"context"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/guard/degrade"
)

const (
	maxStopDelay = 10 * time.Second       // time in which a stopped handler must return, or the guard warns
	watchAfter   = 500 * time.Millisecond // age from which a handler's context is watched
)

var stopIgnored = degrade.Problem{
	Feature: degrade.Guard, Cause: "stop_ignored",
	Message: "a handler continued for more than ten seconds after a Stop, a lost lease or WithMaxHold had cancelled it: " +
		"pass the request's context to every call that can block; in gin, pass c.Request.Context() and not c",
}

// checkIgnoredStop warns if the handler has ended long after the guard cancelled its context, ctx.
func (req *request) checkIgnoredStop(ctx context.Context) {
	overrun := req.guard.running.remove(req.scope)
	if overrun <= maxStopDelay || req.scope.has(innerRan) { // The innermost guard warns.
		return
	}

	if cause := context.Cause(ctx); reasonFor(cause) != "" {
		req.guard.problems.Report(req.ctx, stopIgnored, cause)
	}
}

// A cancelWatch notes when the contexts of a guard's running handlers are cancelled. The zero value is
// ready for concurrent use.
//
// context.AfterFunc allocates, and so does a timer. All handlers therefore share one timer, which
// watches only the slow ones. An earlier cancellation is noted when the watch begins.
type cancelWatch struct {
	mu        sync.Mutex
	handlers  map[*scope]watchedHandler
	scheduled bool // whether a timer will call watchSlow
}

type watchedHandler struct {
	ctx       context.Context
	started   time.Time
	cancelled time.Time   // zero until the cancellation is noted
	unwatch   func() bool // nil until ctx is watched
}

// add registers the handler of s, which has the context ctx.
func (w *cancelWatch) add(ctx context.Context, s *scope) {
	handler := watchedHandler{ctx: ctx, started: time.Now()}

	w.mu.Lock()
	defer w.mu.Unlock()
	if w.handlers == nil {
		w.handlers = make(map[*scope]watchedHandler)
	}
	if onFakeClock(handler.started) { // If the shared timer of another bubble touched ctx, the process would crash.
		handler.unwatch = context.AfterFunc(ctx, func() { w.noteCancelled(s) })
	} else {
		w.schedule()
	}
	w.handlers[s] = handler
}

// onFakeClock reports whether now comes from a bubble of testing/synctest, which has no monotonic clock.
func onFakeClock(now time.Time) bool { return now == now.Round(0) }

// remove undoes add. It returns the time since the handler's context was cancelled, or 0.
func (w *cancelWatch) remove(s *scope) time.Duration {
	w.mu.Lock()
	handler := w.handlers[s]
	delete(w.handlers, s)
	w.mu.Unlock()

	if handler.unwatch != nil {
		handler.unwatch()
	}
	if handler.cancelled.IsZero() {
		return 0
	}
	return time.Since(handler.cancelled)
}

// schedule starts the timer, unless it is running. The caller must hold w.mu.
func (w *cancelWatch) schedule() {
	if !w.scheduled {
		w.scheduled = true
		time.AfterFunc(watchAfter, w.watchSlow)
	}
}

// watchSlow begins to watch each handler that has run for watchAfter.
func (w *cancelWatch) watchSlow() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.scheduled = false

	for s, handler := range w.handlers {
		if handler.unwatch != nil {
			continue
		}
		if time.Since(handler.started) < watchAfter {
			w.schedule()
			continue
		}

		handler.unwatch = context.AfterFunc(handler.ctx, func() { w.noteCancelled(s) })
		w.handlers[s] = handler
	}
}

func (w *cancelWatch) noteCancelled(s *scope) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if handler, running := w.handlers[s]; running {
		handler.cancelled = time.Now()
		w.handlers[s] = handler
	}
}
