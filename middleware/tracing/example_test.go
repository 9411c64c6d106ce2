package tracing_test

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"

	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/slots"
	"github.com/reqlock/reqlock/middleware/tracing"
)

func Example() {
	locks := memlock.New()
	pool, err := slots.New(locks, slots.Config{Name: "model", Size: 8})
	if err != nil {
		log.Fatal(err)
	}
	user := keyfuncs.Const("ann") // in production: the authenticated user
	guarded := httplock.New(locks, keyfuncs.Join(keyfuncs.Const("user"), user),
		middleware.WithObserver(tracing.Observer(nil)), middleware.WithSlots(pool, user))
	handler := guarded(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "an answer") }))

	// In a service, outer middleware such as otelhttp starts the request's span.
	spans := tracetest.NewSpanRecorder()
	ctx, span := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans)).Tracer("chat").Start(context.Background(), "request")
	handler.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, "POST", "/ask", nil))
	span.End()

	for _, s := range spans.Ended() {
		fmt.Println(s.Name())
	}
	// Output:
	// reqlock.wait
	// reqlock.slot_wait
	// reqlock.hold
	// request
}
