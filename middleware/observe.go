package middleware

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/guard/degrade"
	"github.com/reqlock/reqlock/internal/guard/telemetry"
	"github.com/reqlock/reqlock/internal/request/ginctx"
	"github.com/reqlock/reqlock/middleware/lock"
)

// Route returns the route of the request that an observer's event belongs to: the name
// from [WithRoute], or else the router's pattern. It never returns the path, so the
// result is safe as a metric label.
//
// ctx must be the context of an Acquired, Denied, Abandoned, Released, Joined, Replayed,
// SlotWaited, Reserved or Settled event. For any other context, Route returns "".
func Route(ctx context.Context) string {
	if d := telemetry.FromContext(ctx); d != nil {
		return d.Route.Name
	}
	return ""
}

// newDetails returns nil without WithObserver, because the log needs no details.
func (g *Guard) newDetails(r *http.Request) *telemetry.Details {
	if !g.customObserver {
		return nil
	}
	name := cmp.Or(g.route, ginctx.Route(r))
	route, ok := g.routes.Load(name)
	if !ok {
		created := &telemetry.Route{Name: strings.ToValidUTF8(name, "\uFFFD")}
		if g.slots != nil {
			created.Pool = g.slots.Stats
		}
		route, _ = g.routes.LoadOrStore(name, created)
	}
	return &telemetry.Details{Route: route.(*telemetry.Route)}
}

// observe sends an event of this request to the observer.
func (req *request) observe(ctx context.Context, e lock.Event) {
	if d := req.details; d != nil {
		d.HoldStart = req.arrived.Add(req.acquired)
		ctx = telemetry.NewContext(ctx, *d)
		d.WaitStart, d.Wait = time.Time{}, 0
	}
	req.guard.observer(ctx, e)
}

// beginWait counts the request as waiting until endWait. A request can wait several
// times before its next event, which then reports the whole period. d may be nil.
func beginWait(d *telemetry.Details) {
	if d != nil {
		d.Route.Waiting.Add(1)
		if d.WaitStart.IsZero() {
			d.WaitStart = time.Now()
		}
	}
}

func endWait(d *telemetry.Details) {
	if d != nil {
		d.Route.Waiting.Add(-1)
		d.Wait = time.Since(d.WaitStart)
	}
}

// noteResult records the handler's result for the Released event.
func (req *request) noteResult(out *outcome) {
	switch d := req.details; {
	case d == nil, out.denial != nil:
	case req.panicked.cancelled != nil: // If the guard has stopped the handler, a denial follows.
		d.Served = reasonFor(req.panicked.cancelled) == ""
	default:
		d.Served, d.Panicked = out.ran, req.cause == ErrRunFailed
	}
}

// WithResponseMemory bounds the bytes that this guard buffers for [WithJoin], [WithReplay] and
// [WithResume]. At the bound, a request that would buffer a new response is rejected as
// [Unavailable] before its claim, so a retry is safe. Running handlers continue and can exceed the
// bound, because their records must not be lost.
//
// By default, all guards share a quarter of the process's memory limit. That limit is the smallest
// of GOMEMLIMIT, the limit of the cgroup and the memory of the machine. The minimum is 1 MiB.
func WithResponseMemory(bytes int64) Option {
	err := base.ErrorIf(bytes < 1<<20, "middleware: WithResponseMemory: %d bytes: must be at least 1 MiB", bytes)
	return base.Option(err, func(c *config) { c.responseMemory = bytes })
}

var responseMemoryFull = degrade.Problem{Feature: degrade.Guard, Cause: "response_memory_full",
	Message: "requests are rejected because the memory for responses is full; " +
		"raise WithResponseMemory or the memory limit, and disconnect stalled clients with a write timeout"}

// admit rejects a request that would buffer a response while the memory for responses is full.
func (req *request) admit() error {
	g := req.guard
	if req.run == nil && req.entry == nil && req.stream == nil || !g.responses.Full() {
		return nil
	}
	err := fmt.Errorf("middleware: responses occupy %d bytes or more", g.responses.Limit())
	g.problems.Report(req.ctx, responseMemoryFull, err)
	return deny(Unavailable, "the server is buffering too many responses", err)
}
