package resume_test

import (
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
)

func TestStreamIsLoggedOrReported(t *testing.T) {
	t.Parallel()
	writes := func(contentType, text string) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", contentType)
			_, _ = io.WriteString(w, text)
		}
	}
	stream := writes("text/event-stream", "data: a\n\n")
	for _, tt := range []struct {
		name     string
		handler  http.HandlerFunc
		logged   bool
		problems string
	}{
		{"inner compressor", sitetest.GzipIfAccepted(stream).ServeHTTP, true, ""},
		{"always compressed", sitetest.Gzip(stream).ServeHTTP, false, "resume/compressed"},
		{"undeclared compression", writes("text/event-stream", "\x1f\x8b\n\ndata: a\n\n"), false, "resume/compressed"},
		{"early flush", func(w http.ResponseWriter, r *http.Request) { w.(http.Flusher).Flush(); stream(w, r) }, false, "resume/not_event_stream"},
		{"JSON lines", writes("application/x-ndjson", "{}\n"), false, "resume/not_event_stream"},
		{"no stream", writes("application/json", "{}"), false, ""},
	} {
		var seen guardtest.Events
		p := setup{handler: tt.handler, guard: []middleware.Option{middleware.WithObserver(seen.Observe)}}.start(t)
		assert.Equal(t, tt.logged, strings.Contains(p.send(http.MethodPost).rest(), "id: "), tt.name)
		assert.Equal(t, tt.problems, seen.Problems(), tt.name)
	}
}
