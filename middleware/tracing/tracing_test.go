package tracing_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/tracing"
)

// A slowLocker takes a second to acquire, and returns the given errors.
type slowLocker struct {
	lock.Locker
	acquireErr, releaseErr error
}

func (l slowLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	time.Sleep(time.Second)
	if l.acquireErr != nil {
		return nil, l.acquireErr
	}
	lease, err := memlock.New().Acquire(ctx, key, o)
	return failingLease{lease, l.releaseErr}, err
}

type failingLease struct {
	lock.Lease
	err error
}

func (l failingLease) Release(ctx context.Context) error {
	return errors.Join(l.Lease.Release(ctx), l.err)
}

func TestSpansUnderTheRequest(t *testing.T) {
	type span struct {
		name       string
		start, end float64 // seconds since the request began
		errorType  string
	}

	wait, hold := span{"reqlock.wait", 0, 1, ""}, span{"reqlock.hold", 1, 3, ""}
	noWait := middleware.WithWait(0)
	for name, tt := range map[string]struct {
		locks   slowLocker
		option  middleware.Option
		outcome string
		want    []span
	}{
		"served":  {slowLocker{}, noWait, "served", []span{wait, hold}},
		"leader":  {slowLocker{}, middleware.WithJoin(join.New(nil)), "served", []span{wait, hold}},
		"busy":    {slowLocker{acquireErr: lock.ErrBusy}, noWait, "busy", []span{wait}},
		"outage":  {slowLocker{acquireErr: lock.ErrUnavailable}, noWait, "unavailable", []span{{"reqlock.wait", 0, 1, "unavailable"}}},
		"expired": {slowLocker{releaseErr: lock.ErrExpired}, noWait, "served", []span{wait, {"reqlock.hold", 1, 3, "lost"}}},
		"release": {slowLocker{releaseErr: lock.ErrUnavailable}, noWait, "served", []span{wait, {"reqlock.hold", 1, 3, "release_failed"}}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				recorder, began := tracetest.NewSpanRecorder(), time.Now()
				ctx, parent := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(recorder)).Tracer("test").Start(t.Context(), "request")
				guard := httplock.New(tt.locks, keyfuncs.Path, tt.option, middleware.WithRoute("pay"), middleware.WithObserver(tracing.Observer(nil)))
				h := guard(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { time.Sleep(2 * time.Second) }))
				h.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, "POST", "/", nil))

				var got []span
				for _, s := range recorder.Ended() {
					attributes := attribute.NewSet(s.Attributes()...)
					errorType, failed := attributes.Value("error.type")
					got = append(got, span{s.Name(), s.StartTime().Sub(began).Seconds(), s.EndTime().Sub(began).Seconds(), errorType.AsString()})
					assert.Equal(t, failed, s.Status().Code == codes.Error)
					assert.Equal(t, parent.SpanContext(), s.Parent())
					assert.Contains(t, s.Attributes(), attribute.String("reqlock.route", "pay"))
				}
				assert.Equal(t, tt.want, got)
				assert.Contains(t, recorder.Started()[0].Attributes(), attribute.String("reqlock.outcome", tt.outcome))
			})
		})
	}
}

func TestEventsWithoutASpanReachTheNextObserver(t *testing.T) {
	var seen guardtest.Events
	tracing.Observer(seen.Observe)(t.Context(), lock.Lost{})
	require.Equal(t, []lock.Event{lock.Lost{}}, seen.All())
}
