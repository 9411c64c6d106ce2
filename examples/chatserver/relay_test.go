package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
	"github.com/reqlock/reqlock/examples/chatserver/upstream"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// startRelay starts a chat server whose upstream is h.
func startRelay(t *testing.T, apiKey string, h http.HandlerFunc) string {
	t.Helper()
	return startServer(t, newRelay(t, serveTest(t, h), apiKey), 10*time.Second)
}

func newRelay(t *testing.T, address, apiKey string) *upstream.Relay {
	t.Helper()
	base, err := url.Parse(address + "/v1")
	require.NoError(t, err)
	return upstream.New(base, apiKey)
}

func TestRelayForwardsTheBodyAndSelectedHeaders(t *testing.T) {
	t.Parallel()
	for _, key := range []string{"", "sk-ours"} {
		var got *http.Request
		var body string
		base := startRelay(t, key, func(w http.ResponseWriter, r *http.Request) {
			data, _ := io.ReadAll(r.Body)
			got, body = r, string(data)
			w.Header().Set("Content-Type", "application/json")
			w.Header().Set("X-Ratelimit-Remaining-Tokens", "7")
			w.Header().Set("Openai-Processing-Ms", "3")
			w.Header().Set("X-Request-Id", "req_1")
			w.Header().Set("Set-Cookie", "upstream=1")
			fmt.Fprint(w, `{"choices":[{"message":{"content":"hi"},"finish_reason":"stop"}]}`)
		})

		const sent = ` {"model":"gpt-4o", "unknown":[1.0], "messages":[] }`
		a := roundTrip(t, newRequest(t, "POST", base+"/v1/chat/completions", sent,
			"Content-Type", "application/x-www-form-urlencoded", "Authorization", "Bearer sk-theirs", "Cookie", "c=1", "X-User-ID", "alice", "X-Session-ID", "s"))
		requireOK(t, a)
		assert.Equal(t, "hi", gjson.Get(a.body, "choices.0.message.content").String())
		assert.Equal(t, "7", a.header.Get("X-Ratelimit-Remaining-Tokens"))
		assert.Equal(t, "3", a.header.Get("Openai-Processing-Ms"))
		assert.Equal(t, "req_1", a.header.Get("X-Request-Id"))
		assert.Empty(t, a.header.Get("Set-Cookie"))

		assert.Equal(t, "/v1/chat/completions", got.URL.Path)
		assert.Equal(t, sent, body)
		assert.Equal(t, "application/json", got.Header.Get("Content-Type"))
		assert.Equal(t, "alice", got.Header.Get("X-User-ID"))
		assert.Equal(t, "s", got.Header.Get("X-Session-ID"))
		assert.Empty(t, got.Header.Get("Cookie"))
		if key == "" {
			assert.Empty(t, got.Header.Get("Authorization"))
		} else {
			assert.Equal(t, "Bearer sk-ours", got.Header.Get("Authorization"))
		}
	}
}

func TestUpstreamGetsTheTokenLimitUnderANameThatItAccepts(t *testing.T) {
	t.Parallel()
	const older, newer = `"max_tokens":7`, `"max_completion_tokens":7`
	for _, tt := range []struct {
		model, limit string
		received     []string
		status       int
	}{
		{"llama3.2", newer, []string{older}, 200},
		{"gpt-oss:20b", newer, []string{older}, 200},
		{"llama3.2", `"max_tokens":null,` + newer, []string{older}, 200},
		{"llama3.2", `"max_tokens":9,` + newer, []string{`"max_tokens":9,` + newer}, 200},
		{"gpt-5", newer, []string{newer}, 200},
		{"openai/o3", newer, []string{newer}, 200},
		{"alias-of-openai", newer, []string{older, newer}, 200},
		{"alias-of-openai", older, []string{older}, 400},
		{"gateway-hides-text", newer, []string{older, newer}, 200},
		{"gateway-hides-status", newer, []string{older, newer}, 200},
		{"unknown", newer, []string{older, newer}, 400},
		{"broken", newer, []string{older}, 500},
	} {
		t.Run(tt.model+" "+tt.limit, func(t *testing.T) {
			received := make(chan string, 8)
			base := startRelay(t, "", func(w http.ResponseWriter, r *http.Request) {
				body, _ := io.ReadAll(r.Body)
				received <- string(body)
				switch {
				case tt.model == "unknown":
					chatapi.WriteError(w, chatapi.BadRequest("The model does not exist."))
				case tt.model == "broken":
					chatapi.WriteError(w, &chatapi.Error{Status: 500, Message: "The model has crashed."})
				case tt.model == "gateway-hides-text" && gjson.GetBytes(body, "max_tokens").Exists():
					chatapi.WriteError(w, chatapi.BadRequest("The provider returned an error."))
				case tt.model == "gateway-hides-status" && gjson.GetBytes(body, "max_tokens").Exists():
					chatapi.WriteError(w, &chatapi.Error{Status: 500, Message: "Use 'max_completion_tokens' instead."})
				case tt.model == "alias-of-openai" && gjson.GetBytes(body, "max_tokens").Exists():
					chatapi.WriteError(w, chatapi.BadRequest("Use 'max_completion_tokens' instead."))
				default:
					fmt.Fprint(w, `{}`)
				}
			})

			bodyWith := func(limit string) string {
				return fmt.Sprintf(`{"model":%q,%s,"messages":[{"role":"user","content":"a < b"}]}`, tt.model, limit)
			}

			a := roundTrip(t, newRequest(t, "POST", base+"/v1/chat/completions", bodyWith(tt.limit)))
			assert.Equal(t, tt.status, a.status)
			assert.NotContains(t, a.body, "upstream_failed", "the client must get the upstream's own error")
			require.Len(t, received, len(tt.received))
			for _, limit := range tt.received {
				assert.JSONEq(t, bodyWith(limit), <-received)
			}
		})
	}
}

func TestUpstreamURLCanHaveAnyPath(t *testing.T) {
	t.Parallel()
	up := serveTest(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, r.Method, " ", r.URL.Path) }))
	for _, path := range []string{"/v1", "/v1beta/openai/", "/api/paas/v4", ""} {
		p := startPod(t, "-upstream", up+path)
		path = strings.TrimSuffix(path, "/")
		assert.Equal(t, "POST "+path+"/chat/completions", call{user: "alice"}.send(t, p.url).body)
		assert.Equal(t, "GET "+path+"/models", p.get(t, "/v1/models"))
	}
}

func TestUpstreamErrors(t *testing.T) {
	t.Parallel()
	tests := []struct {
		name       string
		status     int
		body       string
		want       int
		code, text string
	}{
		{"a gateway's timeout", 504, `{"error":{"message":"m","code":"timeout"}}`, 504, "timeout", `"message":"m"`},
		{"OpenAI's format", 429, `{"error":{"message":"m","type":"insufficient_quota","param":null,"code":"insufficient_quota"}}`, 429, "insufficient_quota", `"message":"m"`},
		{"HTML page of a proxy", 502, `<h1>Bad Gateway</h1>`, 502, "upstream_failed", "502 Bad Gateway"},
		{"error is a string", 400, `{"error":"no"}`, 400, "upstream_failed", "400 Bad Request"},
		{"base URL without /v1", 404, `404 page not found`, 404, "upstream_failed", "usually ends with /v1"},
		{"redirect", 307, ``, 502, "upstream_failed", "307 Temporary Redirect"},
		{"invalid API key", 401, `{"error":{"message":"Incorrect API key provided: sk-ou*s"}}`, 401, "invalid_api_key", "this server's API key"},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			calls := 0
			base := startRelay(t, "sk-ours", func(w http.ResponseWriter, _ *http.Request) {
				calls++
				w.Header().Set("Location", "/v1/elsewhere")
				w.Header().Set("Retry-After", "3")
				w.WriteHeader(tt.status)
				fmt.Fprint(w, tt.body)
			})

			c := call{user: "alice", stream: true}.send(t, base)
			assert.Equal(t, tt.want, c.status)
			assert.Equal(t, tt.code, gjson.Get(c.body, "error.code").String(), c.body)
			assert.Contains(t, c.body, tt.text)
			assert.NotContains(t, c.body, "sk-ou")
			assert.Equal(t, "3", c.header.Get("Retry-After"))
			if c.status > http.StatusInternalServerError {
				assert.Equal(t, "false", c.header.Get("X-Should-Retry"), "the model may have run")
			}
			assert.Equal(t, 1, calls)
		})
	}
}

func TestUpstreamRequiresAnAPIKey(t *testing.T) {
	t.Parallel()
	base := startRelay(t, "", func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusUnauthorized) })
	c := call{user: "alice"}.send(t, base)
	assert.Equal(t, http.StatusUnauthorized, c.status)
	requireError(t, c.body, "invalid_request_error", "invalid_api_key")
	assert.Contains(t, c.body, "OPENAI_API_KEY")
	assert.Equal(t, "false", c.header.Get("X-Should-Retry"))
}

func TestUpstreamUnreachable(t *testing.T) {
	t.Parallel()
	up := redistest.Start(t) // reserves a port that no other test listens on
	up.Kill()
	base := startServer(t, newRelay(t, "http://"+up.Addr(), "sk-ours"), 0)
	for range 2 {
		c := call{user: "alice"}.send(t, base)
		assert.Equal(t, http.StatusBadGateway, c.status)
		requireError(t, c.body, "server_error", "upstream_unreachable")
		assert.NotContains(t, c.body, up.Addr())
		assert.Empty(t, c.header.Get("X-Should-Retry"), "a request that was never sent can be repeated")
	}
}

func TestTruncatedResponseIsAnError(t *testing.T) {
	t.Parallel()
	base := startRelay(t, "", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		_, _ = io.WriteString(w, `{"choices":[`)
		_ = http.NewResponseController(w).Flush()
		panic(http.ErrAbortHandler)
	})
	c := call{user: "alice"}.send(t, base)
	assert.Equal(t, http.StatusBadGateway, c.status)
	requireError(t, c.body, "server_error", "upstream_unreachable")
	assert.Equal(t, "false", c.header.Get("X-Should-Retry"), "the model has run")
}

const (
	tokenEvent  = `data: {"choices":[{"index":0,"delta":{"content":"Well"}}]}` + "\n\n"
	finishEvent = `data: {"choices":[{"index":0,"delta":{},"finish_reason":"stop"}]}` + "\n\n"
	doneEvent   = "data: [DONE]\n\n"
)

// fixedStream is an upstream that sends events, and then ends or aborts the response.
func fixedStream(events string, abort bool) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(chatapi.StartStream(w), events)
		if abort {
			panic(http.ErrAbortHandler)
		}
	}
}

// HTTP/1.0 ends a complete stream by closing the connection, so only a reset shows an error.
func TestTruncatedStreamResetsHTTP10(t *testing.T) {
	t.Parallel()
	conn, err := net.Dial("tcp", strings.TrimPrefix(startRelay(t, "", fixedStream(tokenEvent, false)), "http://"))
	require.NoError(t, err)
	defer conn.Close()
	require.NoError(t, conn.SetDeadline(time.Now().Add(20*time.Second)))
	fmt.Fprintf(conn, "POST /v1/chat/completions HTTP/1.0\r\nContent-Length: %d\r\n\r\n%s", len(hello), hello)
	_, err = io.ReadAll(conn)
	assert.ErrorIs(t, err, syscall.ECONNRESET)
}

func TestEndOfUpstreamStream(t *testing.T) {
	t.Parallel()
	large := strings.Repeat("x", 1<<20)
	tests := []struct {
		name, events               string
		abort, delivered, replayed bool
	}{
		{name: "complete", events: tokenEvent + finishEvent + doneEvent, delivered: true, replayed: true},
		{name: "no [DONE]", events: tokenEvent + finishEvent, delivered: true, replayed: true},
		{name: "aborted after [DONE]", events: finishEvent + doneEvent, abort: true, delivered: true, replayed: true},
		{name: "comments and line ends", events: ": ping\nevent: x\ndata: {\"a\":\ndata: 1}\n\ndata: 2\r\n\r\n" + finishEvent + doneEvent, delivered: true, replayed: true},
		{name: "no finish_reason", events: tokenEvent + doneEvent, delivered: true},
		{name: "CR line ends", events: strings.ReplaceAll(finishEvent+doneEvent, "\n", "\r"), delivered: true, replayed: true},
		{name: "no last empty line", events: finishEvent + "data: [DONE]", delivered: true, replayed: true},
		{name: "one of two choices", events: tokenEvent + strings.Replace(finishEvent, "0", "1", 1)},
		{name: "clean end in a line", events: tokenEvent + finishEvent + `data: {"partial`},
		{name: "a failure as finish_reason", events: tokenEvent + strings.Replace(finishEvent, "stop", "insufficient_system_resource", 1)},
		{name: "empty"},
		{name: "early clean end", events: tokenEvent},
		{name: "endless line", events: tokenEvent + "data: " + large},
		{name: "aborted between events", events: tokenEvent, abort: true},
		{name: "aborted after finish_reason", events: tokenEvent + finishEvent, abort: true},
		{name: "aborted in a line", events: tokenEvent + `data: {"choices":[{"delta":{"content":"partial`, abort: true},
		{name: "aborted in an event", events: tokenEvent + `data: {"choices":[]}` + "\n", abort: true},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			relay := newRelay(t, serveTest(t, fixedStream(tt.events, tt.abort)), "")
			base := serveTest(t, newHandler(t, memlock.New(), relay, config{replay: time.Minute}))
			c := call{user: "alice", stream: true}

			first := c.sendKeyed(t, base, "k")
			want := strings.ReplaceAll(tt.events, "\r\r", "\r\r\n") // WithResume turns an event's final CR into the equivalent CRLF.
			if tt.delivered {
				requireOK(t, first)
				assert.Equal(t, want, first.body)
			} else {
				requireAborted(t, first, "server_error", "cut_off")
				assert.Equal(t, tt.events != "", strings.HasPrefix(first.body, tokenEvent))
				assert.NotContains(t, first.body, "partial")
			}

			if tt.replayed {
				assert.Equal(t, want, c.awaitReplay(t, base, "k").body)
			} else {
				requireConflict(t, c.sendKeyed(t, base, "k"), "cut_short")
			}
		})
	}
}

// The upstream's cookies and cache headers do not prevent sharing, and every client
// receives each token before the next one exists.
func TestUpstreamStreamIsShared(t *testing.T) {
	t.Parallel()
	next := make(chan struct{}, 1)
	base := startRelay(t, "sk-ours", func(w http.ResponseWriter, r *http.Request) {
		h := w.Header()
		h.Set("Content-Type", "text/event-stream")
		h.Set("Set-Cookie", "upstream=1")
		h.Set("Cache-Control", "private, no-store")
		h.Set("Vary", "*")
		h.Set("Connection", "X-Hop")
		h.Set("X-Hop", "1")
		h.Set("X-Reqlock", "leader")
		h.Set("X-Request-Id", "req_1")
		sendTokens(w, r, next)
	})

	var bodies []io.Reader
	for _, role := range []string{"leader", "joined", "joined"} {
		resp := call{user: "alice"}.open(t, base)
		assert.Equal(t, role, resp.Header.Get(middleware.RoleHeader))
		assert.Equal(t, "req_1", resp.Header.Get("X-Request-Id"))
		for _, name := range []string{"Set-Cookie", "Vary", "X-Hop", "Connection"} {
			assert.Empty(t, resp.Header.Get(name), name)
		}
		assert.Equal(t, "no-cache", resp.Header.Get("Cache-Control"))
		bodies = append(bodies, resp.Body)
	}

	for i := range 3 {
		next <- struct{}{}
		for _, body := range bodies {
			event := make([]byte, len("data: 0\n\n"))
			_, err := io.ReadFull(body, event)
			require.NoError(t, err)
			require.Equal(t, fmt.Sprintf("data: %d\n\n", i), string(event))
		}
	}

	for _, body := range bodies {
		rest, err := io.ReadAll(body)
		require.NoError(t, err)
		require.Equal(t, "data: [DONE]\n\n", string(rest))
	}
}

// sendTokens sends three tokens, one for each value from next.
func sendTokens(w http.ResponseWriter, r *http.Request, next <-chan struct{}) {
	_ = http.NewResponseController(w).Flush()
	for i := range 3 {
		select {
		case <-next:
		case <-r.Context().Done():
			return
		}
		fmt.Fprintf(w, "data: %d\n\n", i)
		_ = http.NewResponseController(w).Flush()
	}
	fmt.Fprint(w, "data: [DONE]\n\n")
}

func TestDisconnectCancelsTheUpstreamRequest(t *testing.T) {
	t.Parallel()
	for _, stream := range []bool{true, false} {
		started, cancelled := make(chan struct{}, 1), make(chan struct{}, 1)
		base := startRelay(t, "", func(w http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body)
			if strings.Contains(string(body), "second") {
				fmt.Fprint(w, `{}`)
				return
			}

			if stream {
				w.Header().Set("Content-Type", "text/event-stream")
				_ = http.NewResponseController(w).Flush()
			}
			started <- struct{}{}
			<-r.Context().Done()
			cancelled <- struct{}{}
		})

		ctx, disconnect := context.WithCancel(t.Context())
		defer disconnect()
		first := startRequest(newClient(t), call{user: "alice", prompt: "first", stream: stream}.request(t, base).WithContext(ctx))
		receive(t, started)

		disconnect()
		receive(t, cancelled)
		receive(t, first)

		second := call{user: "alice", prompt: "second"}.send(t, base)
		assert.Equal(t, http.StatusOK, second.status)
	}
}
