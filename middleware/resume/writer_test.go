package resume_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/resume"
)

func guarded(h http.Handler) http.Handler {
	return httplock.New(memlock.New(), key, middleware.WithResume(resume.New(nil), user))(h)
}

func TestEventsGetIDs(t *testing.T) {
	run := regexp.MustCompile(`[A-Z2-7]{16}`)
	for _, tt := range []struct{ name, written, want string }{
		{"data", "data: a\n\nevent: e\ndata\n\n", "data: a\nid: R:1\n\nevent: e\ndata\nid: R:2\n\n"},
		{"own ID", "data: a\nid: 7\n\ndata: id: b\n\n", "data: a\nid: 7\n\ndata: id: b\nid: R:2\n\n"},
		{"no data", "retry: 5\n\n: ping\n\n\n", "retry: 5\n\n: ping\n"},
		{"CRLF", "data: a\r\n\r\n: b\r\n\r\n", "data: a\r\nid: R:1\n\r\n: b\r\n"},
		{"CR", "event: e\rdata: a\r\r", "event: e\rdata: a\rid: R:1\n\r\n"},
		{"byte order mark", "\ufeffdata: a\n\n", "data: a\nid: R:1\n\n"},
		{"no last empty line", "data: a\n\ndata: [DONE]\n", "data: a\nid: R:1\n\ndata: [DONE]\n"},
	} {
		for _, size := range []int{1, 100} {
			w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
			r.Header = http.Header{"User": {"ann"}, "Chat": {"c"}}
			guarded(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				w.Header().Set("Content-Type", "text/event-stream; charset=utf-8")
				w.Header().Set("Content-Length", strconv.Itoa(len(tt.written)))
				for chunk := range slices.Chunk([]byte(tt.written), size) {
					_, _ = w.Write(chunk)
				}
			})).ServeHTTP(w, r)
			assert.Equal(t, tt.want, run.ReplaceAllString(w.Body.String(), "R"), "%s in writes of %d bytes", tt.name, size)
			assert.Empty(t, w.Header().Get("Content-Length"))
		}
	}
}

func TestOtherResponsesAreNotLogged(t *testing.T) {
	t.Parallel()
	p := setup{}.start(t)
	for name, prepare := range map[string]func(http.ResponseWriter){
		"another type": func(w http.ResponseWriter) { w.Header().Set("Content-Type", "text/plain") },
		"compressed":   func(w http.ResponseWriter) { w.Header().Set("Content-Encoding", "br") },
		"error":        func(w http.ResponseWriter) { w.WriteHeader(http.StatusBadGateway) },
	} {
		first, handler := p.post()
		reader := p.get("")
		handler.steps <- prepare
		handler.emit("1")
		assert.Equal(t, http.StatusNoContent, reader.status(), name)
		handler.end()
		assert.Equal(t, "data: 1\n\n", first.rest(), name)
	}
}

func TestOnlyTheOuterGuardLogs(t *testing.T) {
	t.Parallel()
	p := setup{handler: guarded(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		_, _ = io.WriteString(w, "data: 1\n\ndata: 2\n\n")
	})).ServeHTTP}.start(t)
	p.get(p.send(http.MethodPost).expect("1")).expect("2")
}
