package resume_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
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
		{"empty ID", "id: \ndata: a\n\nid\n\ndata: b\n\n", "id: \ndata: a\nid: R:1\n\nid\n\ndata: b\nid: R:3\n\n"},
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

func TestOnlySuccessfulEventStreamsAreLogged(t *testing.T) {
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

const geminiChunk = `{"candidates":[{"content":{"parts":[{"text":"a"}]}}]}`

func TestEventIDsDependOnTheClientAndTheFormat(t *testing.T) {
	t.Parallel()
	const a, ping, gemini = "data: a\n\n", ": ping\n\n", "data: " + geminiChunk + "\n\n"
	run := regexp.MustCompile(`[A-Z2-7]{16}`)
	accepts := []string{"Accept", "text/event-stream"}

	for _, tt := range []struct {
		name          string
		opts          []resume.Option
		header        []string
		written, want string
	}{
		{"OpenAI", nil, nil, a, "data: a\nid: R:1\n\n"},
		{"event source", nil, accepts, a, "id: R:0\n\ndata: a\nid: R:1\n\n"},
		{"fetch", nil, append(accepts, "Sec-Fetch-Mode", "cors"), ping + a, "id: R:0\n: ping\ndata: a\nid: R:1\n\n"},
		{"Gemini", nil, nil, ping + gemini + ping + gemini, ping + gemini + ping + gemini},
		{"Gemini for an event source", nil, accepts, gemini, "id: R:0\n\ndata: " + geminiChunk + "\nid: R:1\n\n"},
		{"switched off", []resume.Option{resume.WithoutEventIDs()}, accepts, ping + a, ping + a},
		{"switched off, own ID", []resume.Option{resume.WithoutEventIDs()}, nil, "id: 7\n" + a + ping, "id: 7\n" + a + ": ping\n"},
	} {
		first, handler := setup{log: tt.opts}.start(t).post(tt.header...)
		handler.write("")
		handler.write(tt.written)
		handler.end()
		assert.Equal(t, tt.want, run.ReplaceAllString(first.rest(), "R"), tt.name)
	}
}

func TestReconnectBeforeTheFirstEventResumesTheStream(t *testing.T) {
	t.Parallel()
	p := setup{}.start(t)
	first, handler := p.post("Accept", "text/event-stream")
	handler.write("")
	id := first.expect("")
	first.disconnect()
	second := p.send(http.MethodPost, "Last-Event-ID", id)
	handler.emit("1", "2")
	second.expect("1", "2")
	assert.Empty(t, p.calls)
}

func TestErrorEventHasTheFormatOfTheStream(t *testing.T) {
	t.Parallel()
	const vercelError = `\ndata: {"type":"error","errorText":"interrupted: [^"]+"}\n\n$`
	const geminiError = `{"error":{"code":409,"message":"[^"]+","status":"interrupted"}}\n\n`

	for chunk, want := range map[string]string{
		`{"type":"start"}`:                           vercelError,
		`{"type":"text-delta","id":"0","delta":"a"}`: vercelError,
		geminiChunk: "^" + geminiError + "data: " + geminiError + "$",
	} {
		p := setup{}.start(t)
		_, handler := p.post()
		handler.emit(chunk)
		resumed := p.get("")
		resumed.expect(chunk)

		_, err := p.guard.Interrupt(t.Context(), "c")
		require.NoError(t, err)
		receive(t, handler.ctx.Done())
		handler.end()

		rest, err := io.ReadAll(resumed.body)
		assert.ErrorIs(t, err, io.ErrUnexpectedEOF)
		assert.Regexp(t, want, string(rest))
	}
}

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

// A brokenConnection fails all writes, as a connection does after its client has left.
type brokenConnection struct{ http.ResponseWriter }

func (brokenConnection) Write([]byte) (int, error) { return 0, syscall.EPIPE }

func TestWriteWithoutAClientFailsOnlyAfterTheServerCancels(t *testing.T) {
	ctx, cancel := context.WithCancelCause(t.Context())
	defer cancel(nil)
	var errs [2]error
	handler := guarded(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		_, errs[0] = io.WriteString(w, "data: a\n\n")
		cancel(http.ErrServerClosed)
		receive(t, r.Context().Done())
		_, errs[1] = io.WriteString(w, "data: b\n\n")
	}))

	r := httptest.NewRequestWithContext(ctx, http.MethodPost, "/", nil)
	r.Header = http.Header{"User": {"ann"}, "Chat": {"c"}}
	assert.PanicsWithValue(t, http.ErrAbortHandler, func() { handler.ServeHTTP(brokenConnection{httptest.NewRecorder()}, r) })
	assert.Equal(t, [2]error{nil, http.ErrServerClosed}, errs)
}
