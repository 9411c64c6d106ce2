package once_test

import (
	"crypto/rand"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/replay"
)

// BenchmarkRoundTrips compares Do with a recorded request on Redis. The calls are sequential, so
// each command is one round trip.
func BenchmarkRoundTrips(b *testing.B) {
	server := redistest.Start(b)
	locks := sitetest.OpenLocks(b, server)
	runner := newRunner(b, locks)
	guard := httplock.New(locks, keyfuncs.Header("Idempotency-Key"), middleware.WithReplay(replay.New(locks, time.Hour)))
	handler := guard(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "done") }))

	do := func(id string) {
		_, _, err := once.Do(b.Context(), runner, id, returning("done"))
		require.NoError(b, err)
	}
	request := func(id string) {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
		r.Header.Set("Idempotency-Key", id)
		handler.ServeHTTP(w, r)
		require.Equal(b, http.StatusOK, w.Code)
	}

	for _, c := range []struct {
		name string
		call func(id string)
		id   func() string
	}{
		{"first/Do", do, rand.Text}, {"first/request", request, rand.Text},
		{"replay/Do", do, b.Name}, {"replay/request", request, b.Name},
	} {
		b.Run(c.name, func(b *testing.B) {
			c.call(c.id()) // loads the scripts

			monitor := server.Monitor(b)
			for b.Loop() {
				c.call(c.id())
			}
			b.ReportMetric(float64(len(monitor.Stop().TopLevel().WithoutSetUp()))/float64(b.N), "roundtrips/op")
		})
	}
}
