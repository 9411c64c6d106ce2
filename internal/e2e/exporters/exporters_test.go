package exporters_test

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/stretchr/testify/assert"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/metrics"
	"github.com/reqlock/reqlock/middleware/tracing"
)

func TestRequestIsCountedAndTraced(t *testing.T) {
	m, registry, spans := metrics.New(), prometheus.NewRegistry(), tracetest.NewSpanRecorder()
	registry.MustRegister(m)
	ctx, _ := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans)).Tracer("test").Start(t.Context(), "request")
	guard := httplock.New(memlock.New(), keyfuncs.Path, middleware.WithRoute("pay"), middleware.WithObserver(tracing.Observer(m.Observer(nil))))
	guard(http.NotFoundHandler()).ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, "POST", "/", nil))

	scrape := promhttp.HandlerFor(registry, promhttp.HandlerOpts{})
	assert.HTTPBodyContains(t, scrape.ServeHTTP, "GET", "/metrics", nil, `reqlock_requests_total{outcome="served",route="pay"} 1`)
	var names []string
	for _, span := range spans.Ended() {
		names = append(names, span.Name())
	}
	assert.Equal(t, []string{"reqlock.wait", "reqlock.hold"}, names)
}
