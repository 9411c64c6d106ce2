// Package tracing records OpenTelemetry spans for guarded requests.
//
// The spans "reqlock.wait", "reqlock.slot_wait" and "reqlock.hold" are children of the span in
// the request's context, and come from that span's TracerProvider. A request without a sampled
// span gets none. Spans never contain keys or error texts, because both can identify users.
//
// Every span has the attribute reqlock.route. The wait also has reqlock.acquired and
// reqlock.fallback, the slot wait has reqlock.pool and reqlock.acquired, and the hold has
// reqlock.fence. A failed span has the error.type unavailable, lost or release_failed.
//
// See https://github.com/reqlock/reqlock/blob/main/docs/operation/metrics.md#tracing.
package tracing

import (
	"context"
	"errors"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"

	"github.com/reqlock/reqlock/internal/guard/telemetry"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
)

const scopeName = "github.com/reqlock/reqlock/middleware/tracing"

// Observer returns an observer for [middleware.WithObserver] that records spans and then
// passes each event to next. If next is nil, the events go to the default log, as they
// do without an observer.
//
// An observer that calls the result must pass on the event's context.
func Observer(next lock.Observer) lock.Observer {
	if next == nil {
		next = lock.LogTo(nil)
	}
	return func(ctx context.Context, e lock.Event) {
		record(ctx, e)
		next(ctx, e)
	}
}

// record adds the spans and the outcome of e to the request's trace. It creates each span when its
// period has ended, so no state outlives the call.
func record(ctx context.Context, e lock.Event) {
	parent := trace.SpanFromContext(ctx)
	d := telemetry.FromContext(ctx)
	if d == nil || !parent.SpanContext().IsSampled() {
		return
	}

	if !d.WaitStart.IsZero() {
		recordWait(ctx, d, e)
	}
	switch e := e.(type) {
	case lock.SlotWaited:
		recordSlotWait(ctx, e)
	case lock.Released:
		recordHold(ctx, d, e)
	}

	if outcome := d.Outcome(e); outcome != "" {
		parent.SetAttributes(attribute.String("reqlock.outcome", outcome))
	}
}

func recordWait(ctx context.Context, d *telemetry.Details, e lock.Event) {
	span := startSpan(ctx, "reqlock.wait", d.WaitStart)
	acquired, ok := e.(lock.Acquired)
	span.SetAttributes(attribute.Bool("reqlock.acquired", ok), attribute.Bool("reqlock.fallback", acquired.Fallback))
	if d.Outcome(e) == string(middleware.Unavailable) {
		fail(span, "unavailable", "backend unavailable")
	}
	span.End(trace.WithTimestamp(d.WaitStart.Add(d.Wait)))
}

func recordSlotWait(ctx context.Context, e lock.SlotWaited) {
	span := startSpan(ctx, "reqlock.slot_wait", time.Now().Add(-e.Wait))
	span.SetAttributes(attribute.String("reqlock.pool", e.Pool), attribute.Bool("reqlock.acquired", e.Err == nil))
	if errors.Is(e.Err, lock.ErrUnavailable) {
		fail(span, "unavailable", "backend unavailable")
	}
	span.End()
}

func recordHold(ctx context.Context, d *telemetry.Details, e lock.Released) {
	span := startSpan(ctx, "reqlock.hold", d.HoldStart)
	span.SetAttributes(attribute.Int64("reqlock.fence", int64(e.Fence)))
	switch {
	case errors.Is(e.Err, lock.ErrLost):
		fail(span, "lost", "lease lost")
	case e.Err != nil:
		fail(span, "release_failed", "release failed")
	}
	span.End()
}

func fail(span trace.Span, errorType, description string) {
	span.SetAttributes(attribute.String("error.type", errorType))
	span.SetStatus(codes.Error, description)
}

func startSpan(ctx context.Context, name string, start time.Time) trace.Span {
	tracer := trace.SpanFromContext(ctx).TracerProvider().Tracer(scopeName)
	route := attribute.String("reqlock.route", middleware.Route(ctx))
	_, span := tracer.Start(ctx, name, trace.WithTimestamp(start), trace.WithAttributes(route))
	return span
}
