package demomodel

import (
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"
	"pgregory.net/rapid"
)

const hello = `{"model":"m","messages":[{"role":"user","content":"hello"}]}`

func callModel(body string) *httptest.ResponseRecorder {
	w, r := httptest.NewRecorder(), httptest.NewRequest("POST", "/", nil)
	r.Header.Set("Authorization", "Bearer sk-secret")
	Model{}.Complete(w, r, []byte(body))
	return w
}

func TestCompletion(t *testing.T) {
	before := time.Now().Unix()
	w := callModel(`{"model":"gpt-4o","user":"bob","messages":[
		{"role":"system","content":"be brief"},
		{"role":"user","content":[{"type":"text","text":"good "},{"type":"image_url","image_url":{"url":"data:"}},{"type":"text","text":"morning"}]},
		{"role":"assistant","content":null}]}`)
	require.Equal(t, http.StatusOK, w.Code, w.Body)

	answer := gjson.ParseBytes(w.Body.Bytes())
	assert.Regexp(t, `^chatcmpl-\w+$`, answer.Get("id").String())
	assert.Equal(t, "chat.completion", answer.Get("object").String())
	assert.GreaterOrEqual(t, answer.Get("created").Int(), before)
	assert.Equal(t, "gpt-4o", answer.Get("model").String())
	assert.Equal(t, "assistant", answer.Get("choices.0.message.role").String())
	assert.Contains(t, answer.Get("choices.0.message.content").String(), "Hello bob, you said: “good morning”.")
	assert.Equal(t, "stop", answer.Get("choices.0.finish_reason").String())
	assert.EqualValues(t, 4, answer.Get("usage.prompt_tokens").Int())
	assert.InDelta(t, 35, answer.Get("usage.completion_tokens").Int(), 25)
	assert.Equal(t, 4+answer.Get("usage.completion_tokens").Int(), answer.Get("usage.total_tokens").Int())
}

func TestMaxTokens(t *testing.T) {
	for _, field := range []string{"max_tokens", "max_completion_tokens"} {
		w := callModel(`{"` + field + `":3,` + hello[1:])
		answer := gjson.ParseBytes(w.Body.Bytes())
		assert.Equal(t, "Hello anonymous, you", answer.Get("choices.0.message.content").String())
		assert.Equal(t, "length", answer.Get("choices.0.finish_reason").String())
		assert.EqualValues(t, 3, answer.Get("usage.completion_tokens").Int())
	}
}

func TestStream(t *testing.T) {
	for _, withUsage := range []bool{false, true} {
		body := `{"stream":true,` + hello[1:]
		if withUsage {
			body = `{"stream_options":{"include_usage":true},` + body[1:]
		}

		w := callModel(body)
		require.Equal(t, http.StatusOK, w.Code)
		assert.Equal(t, "text/event-stream; charset=utf-8", w.Header().Get("Content-Type"))
		assert.True(t, strings.HasSuffix(w.Body.String(), "\n\ndata: [DONE]\n\n"))

		var all []gjson.Result
		for event := range strings.SplitSeq(strings.TrimSuffix(w.Body.String(), "data: [DONE]\n\n"), "\n\n") {
			if event != "" {
				all = append(all, gjson.Parse(strings.TrimPrefix(event, "data: ")))
			}
		}
		assert.Equal(t, "assistant", all[0].Get("choices.0.delta.role").String())
		for _, chunk := range all {
			assert.Equal(t, all[0].Get("id"), chunk.Get("id"))
			assert.Equal(t, "chat.completion.chunk", chunk.Get("object").String())
			assert.False(t, chunk.Get("error").Exists(), `OpenAI's Go client treats "error":null as an error`)
			assert.Equal(t, withUsage, chunk.Get("usage").Exists())
		}

		if withUsage {
			last := all[len(all)-1]
			all = all[:len(all)-1]
			assert.Equal(t, "[]", last.Get("choices").Raw)
			assert.EqualValues(t, len(all)-2, last.Get("usage.completion_tokens").Int())
		}

		last := all[len(all)-1]
		assert.Equal(t, "stop", last.Get("choices.0.finish_reason").String())
		assert.Equal(t, "{}", last.Get("choices.0.delta").Raw)
	}
}

func TestStreamSendsEachTokenImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &flushTimes{ResponseWriter: httptest.NewRecorder(), start: time.Now()}
		Model{Delay: time.Second}.Complete(w, httptest.NewRequest("POST", "/", nil), []byte(`{"stream":true,"max_tokens":3,`+hello[1:]))
		assert.Equal(t, []float64{0, 1, 2, 3}, slices.Compact(w.seconds))
	})
}

type flushTimes struct {
	http.ResponseWriter
	start   time.Time
	seconds []float64
}

func (w *flushTimes) Flush() { w.seconds = append(w.seconds, time.Since(w.start).Seconds()) }

func TestAnswerOmitsTheBearerToken(t *testing.T) {
	w := callModel(hello)
	assert.Contains(t, w.Body.String(), "Hello anonymous,")
	assert.NotContains(t, w.Body.String(), "sk-secret")
}

func TestQuoteIsCompleteAndBounded(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		user := rapid.String().Draw(t, "user")
		prompt := rapid.OneOf(rapid.String(), rapid.StringMatching(`( {0,2}[a-z]{1,3}){0,200}\s?`)).Draw(t, "prompt")
		messages := []message{{Role: "system", Content: "be brief"}, {Role: "user", Content: "before"}, {Role: "user", Content: content(prompt)}, {Role: "assistant", Content: "yes"}}

		tokens := quote(user, messages)
		text := strings.Join(tokens, "")
		require.GreaterOrEqual(t, len(tokens), 10)
		require.LessOrEqual(t, len(tokens), 60)
		require.Contains(t, text, user)
		require.Contains(t, text, "“"+prompt+"”")
		require.Contains(t, text, "message 2 of")
		require.Equal(t, tokens, quote(user, messages))
	})
}

func TestWords(t *testing.T) {
	tests := []struct {
		text string
		n    int
		want []string
	}{
		{"", 5, nil},
		{" \t", 5, []string{" \t"}},
		{"one", 5, []string{"one"}},
		{"  one  two three ", 5, []string{"  one", "  two", " three "}},
		{"a b c d e", 2, []string{"a b", " c d e"}},
		{"über  Öl", 5, []string{"über", "  Öl"}},
	}
	for _, tt := range tests {
		assert.Equal(t, tt.want, words(tt.text, tt.n), "%q", tt.text)
	}
}
