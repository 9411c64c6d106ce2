package resume_test

import (
	"io"
	"net/http"
	"regexp"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/resume"
)

const geminiChunk = `{"candidates":[{"content":{"parts":[{"text":"a"}]}}]}`

func TestIDsSuitTheClient(t *testing.T) {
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
	} {
		first, handler := setup{log: tt.opts}.start(t).post(tt.header...)
		handler.write("")
		handler.write(tt.written)
		handler.end()
		assert.Equal(t, tt.want, run.ReplaceAllString(first.rest(), "R"), tt.name)
	}
}

func TestReconnectBeforeTheFirstEvent(t *testing.T) {
	t.Parallel()
	p := setup{}.start(t)
	first, handler := p.post("Accept", "text/event-stream")
	handler.write("")
	id := first.expect("")
	first.hangUp()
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
