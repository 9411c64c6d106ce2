package main

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/replay"
)

const hello = `{"model":"m","messages":[{"role":"user","content":"hello"}]}`

// A call describes a chat request.
type call struct {
	user, session, prompt string
	stream                bool
	maxTokens             int
}

type response struct {
	status int
	role   string
	header http.Header
	body   string
	err    error // error of the request or of reading the body
}

func newClient(t *testing.T) *http.Client {
	client := &http.Client{Transport: &http.Transport{}, Timeout: 20 * time.Second}
	t.Cleanup(client.CloseIdleConnections)
	return client
}

// newRequest returns a client request. The headers are pairs of name and value.
func newRequest(t *testing.T, method, url, body string, headers ...string) *http.Request {
	req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
	assert.NoError(t, err)
	return withHeaders(req, headers)
}

func withHeaders(r *http.Request, pairs []string) *http.Request {
	for i := 0; i < len(pairs); i += 2 {
		r.Header.Set(pairs[i], pairs[i+1])
	}
	return r
}

// roundTrip sends req on a new connection and reads the whole response.
func roundTrip(t *testing.T, req *http.Request) response {
	req.Close = true
	return readResponse(newClient(t).Do(req))
}

func (c call) request(t *testing.T, base string) *http.Request {
	fields := map[string]any{
		"model":    "gpt-4o",
		"stream":   c.stream,
		"messages": []map[string]string{{"role": "user", "content": c.prompt}},
	}
	if c.maxTokens > 0 {
		fields["max_tokens"] = c.maxTokens
	}
	body, err := json.Marshal(fields)
	assert.NoError(t, err)
	return newRequest(t, "POST", base+"/v1/chat/completions", string(body), "X-User-ID", c.user, "X-Session-ID", c.session)
}

func (c call) send(t *testing.T, base string) response { return c.sendKeyed(t, base, "") }

// sendKeyed sends the call with an Idempotency-Key, unless key is empty.
func (c call) sendKeyed(t *testing.T, base, key string) response {
	req := c.request(t, base)
	if key != "" {
		req.Header.Set("Idempotency-Key", key)
	}
	return roundTrip(t, req)
}

// start sends the call in the background.
func (c call) start(t *testing.T, base string) <-chan response {
	return startRequest(newClient(t), c.request(t, base))
}

func startRequest(client *http.Client, req *http.Request) <-chan response {
	pending := make(chan response, 1)
	go func() { pending <- readResponse(client.Do(req)) }()
	return pending
}

// open sends the call as a streaming request and returns when the answer begins.
func (c call) open(t *testing.T, base string) *http.Response {
	t.Helper()
	c.stream = true
	resp, err := newClient(t).Do(c.request(t, base))
	require.NoError(t, err)
	t.Cleanup(func() { _ = resp.Body.Close() })
	require.Equal(t, http.StatusOK, resp.StatusCode)
	return resp
}

// awaitReplay repeats the call until it gets a replay instead of a joined response.
func (c call) awaitReplay(t *testing.T, base, key string) (a response) {
	t.Helper()
	require.Eventually(t, func() bool {
		a = c.sendKeyed(t, base, key)
		return a.err != nil || a.status != http.StatusOK || a.header.Get(replay.ReplayedHeader) == "true"
	}, 20*time.Second, 10*time.Millisecond)
	requireOK(t, a)
	return a
}

// quotedIn reports whether text is the answer to this call.
func (c call) quotedIn(text string) bool {
	return strings.Contains(text, c.user+",") && strings.Contains(text, "“"+c.prompt+"”")
}

func readResponse(resp *http.Response, err error) response {
	if err != nil {
		return response{err: err}
	}
	a := sitetest.Read(resp, nil)
	return response{a.StatusCode, a.Header.Get(middleware.RoleHeader), a.Header, a.Text, a.Err}
}

// do calls h directly. The headers are pairs of name and value.
func do(h http.Handler, method, path, body string, headers ...string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	h.ServeHTTP(w, withHeaders(httptest.NewRequest(method, path, strings.NewReader(body)), headers))
	return w
}

func sendStop(t *testing.T, base, session, user string) response {
	t.Helper()
	a := roundTrip(t, newRequest(t, "POST", base+"/v1/sessions/"+session+"/stop", "", "X-User-ID", user))
	assert.NoError(t, a.err)
	return a
}

func readAnswer(a response, stream bool) (text, id string, complete bool) {
	if !stream {
		answer := gjson.Parse(a.body)
		return answer.Get("choices.0.message.content").String(), answer.Get("id").String(), answer.Get("choices.0.finish_reason").String() == "stop"
	}

	body, complete := strings.CutSuffix(a.body, "data: [DONE]\n\n")
	for event := range strings.SplitSeq(body, "\n\n") {
		chunk := gjson.Parse(strings.TrimPrefix(event, "data: "))
		text += chunk.Get("choices.0.delta.content").String()
		if id == "" {
			id = chunk.Get("id").String()
		}
		complete = complete && (event == "" || chunk.Get("id").String() == id)
	}
	return text, id, complete
}

// lastEvent returns the data of a stream's last event.
func lastEvent(body string) string {
	events := strings.Split(strings.TrimSuffix(body, "\n\n"), "\n\n")
	lines := strings.Split(events[len(events)-1], "\n")
	return strings.TrimPrefix(lines[len(lines)-1], "data: ")
}

func requireOK(t *testing.T, a response) {
	t.Helper()
	require.NoError(t, a.err)
	require.Equal(t, http.StatusOK, a.status, a.body)
}

func requireAnswered(t *testing.T, c call, a response, role string) {
	t.Helper()
	requireOK(t, a)
	require.Equal(t, role, a.role)
	text, _, whole := readAnswer(a, c.stream)
	require.True(t, whole, a.body)
	require.True(t, c.quotedIn(text), a.body)
}

// requireError checks an error in OpenAI's format.
func requireError(t *testing.T, body, kind, code string) {
	t.Helper()
	require.True(t, gjson.Valid(body), body)
	e := gjson.Get(body, "error")
	require.NotEmpty(t, e.Get("message").String(), body)
	require.Equal(t, kind, e.Get("type").String(), body)
	require.True(t, e.Get("param").Exists(), body)
	require.Equal(t, code, e.Get("code").String(), body)
}

// requireAborted checks that a stream ended with an error event and a read error.
func requireAborted(t *testing.T, a response, kind, code string) {
	t.Helper()
	require.Equal(t, http.StatusOK, a.status, a.body)
	require.ErrorIs(t, a.err, io.ErrUnexpectedEOF, "a partial answer looks complete")
	require.NotContains(t, a.body, "[DONE]")
	requireError(t, lastEvent(a.body), kind, code)
}

// requireConflict checks for a 409 that OpenAI's SDKs do not retry.
func requireConflict(t *testing.T, a response, code string) {
	t.Helper()
	require.NoError(t, a.err)
	require.Equal(t, http.StatusConflict, a.status, a.body)
	require.Equal(t, "false", a.header.Get("X-Should-Retry"))
	requireError(t, a.body, "conflict_error", code)
}

// requireStopResult checks the response of the stop route.
func requireStopResult(t *testing.T, a response, stopped bool) {
	t.Helper()
	requireOK(t, a)
	require.JSONEq(t, fmt.Sprintf(`{"stopped":%v}`, stopped), a.body)
}

func requireStopped(t *testing.T, a response, stream bool) {
	t.Helper()
	if stream {
		requireAborted(t, a, "conflict_error", "interrupted")
	} else {
		requireConflict(t, a, "interrupted")
	}
}
