package modelapi_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/modelapi"
)

// A client records a response.
type client struct {
	header   http.Header
	statuses []int
	body     strings.Builder
}

func newClient() *client { return &client{header: make(http.Header)} }

func (c *client) Header() http.Header               { return c.header }
func (c *client) WriteHeader(status int)            { c.statuses = append(c.statuses, status) }
func (c *client) Write(p []byte) (int, error)       { return c.body.Write(p) }
func (c *client) WriteString(s string) (int, error) { return c.body.WriteString(s) }

func stream(t testing.TB, hideUsage bool) (*client, http.ResponseWriter, *modelapi.Tap) {
	t.Helper()
	c := newClient()
	w, r := wrap(c, hideUsage)
	w.Header().Set("Content-Type", "text/event-stream")
	return c, w, r
}

func write(t testing.TB, w io.Writer, s string) {
	t.Helper()
	n, err := w.Write([]byte(s))
	require.NoError(t, err)
	require.Equal(t, len(s), n)
}

func TestTapEveryWayToWrite(t *testing.T) {
	all := first + hi + used + done
	for _, way := range []struct {
		name  string
		write func(w http.ResponseWriter) error
	}{
		{"Write", func(w http.ResponseWriter) error { _, err := w.Write([]byte(all)); return err }},
		{"WriteString", func(w http.ResponseWriter) error { _, err := io.WriteString(w, all); return err }},
		{"ReadFrom", func(w http.ResponseWriter) error {
			n, err := w.(io.ReaderFrom).ReadFrom(strings.NewReader(all))
			require.Equal(t, int64(len(all)), n)
			return err
		}},
		{"Copy", func(w http.ResponseWriter) error {
			_, err := io.Copy(w, struct{ io.Reader }{iotest.OneByteReader(strings.NewReader(all))})
			return err
		}},
		{"Fprint", func(w http.ResponseWriter) error { _, err := fmt.Fprint(w, all); return err }},
		{"after WriteHeader", func(w http.ResponseWriter) error {
			w.WriteHeader(http.StatusOK)
			_, err := io.WriteString(w, all)
			return err
		}},
		{"with Content-Length", func(w http.ResponseWriter) error {
			w.Header().Set("Content-Length", fmt.Sprint(len(all)))
			_, err := io.WriteString(w, all)
			return err
		}},
		{"flushed first", func(w http.ResponseWriter) error {
			if err := http.NewResponseController(w).Flush(); err != nil {
				return err
			}
			_, err := io.WriteString(w, all)
			return err
		}},
	} {
		for _, hideUsage := range []bool{false, true} {
			t.Run(fmt.Sprint(way.name, hideUsage), func(t *testing.T) {
				want := all
				if hideUsage {
					want = first + hi + done
				}

				resp, body, u := served(t, hideUsage, func(w http.ResponseWriter) {
					w.Header().Set("Content-Type", "text/event-stream")
					require.NoError(t, way.write(w))
				})
				require.Equal(t, want, body)
				require.Equal(t, http.StatusOK, resp.StatusCode)
				require.EqualValues(t, 21, u.Usage(prompt).Total())
			})
		}
	}
}

// served runs handler behind a Tap on a real server.
func served(t *testing.T, hideUsage bool, handler func(http.ResponseWriter)) (*http.Response, string, modelapi.Result) {
	t.Helper()
	ended := make(chan modelapi.Result, 1)
	srv := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		wrapped, r := wrap(w, hideUsage)
		defer func() { ended <- r.End() }()
		handler(wrapped)
	}))
	defer srv.Close()

	req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, srv.URL, nil)
	require.NoError(t, err)
	resp, err := srv.Client().Do(req)
	require.NoError(t, err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	return resp, string(body), <-ended
}

func TestTapIgnoresOtherResponses(t *testing.T) {
	for name, value := range map[string]string{"Content-Encoding": "br", "Content-Type": "text/html"} {
		_, body, result := served(t, true, func(w http.ResponseWriter) {
			w.Header().Set("Content-Type", "text/event-stream")
			w.Header().Set(name, value)
			_, _ = w.(io.ReaderFrom).ReadFrom(strings.NewReader(used))
		})
		require.Equal(t, used, body)
		require.False(t, result.Known)
	}
}

// A write fails if the status allows no body, even if the bytes would be held back.
func TestTapNoContent(t *testing.T) {
	_, body, u := served(t, true, func(w http.ResponseWriter) {
		w.Header().Set("Content-Type", "text/event-stream")
		w.WriteHeader(http.StatusNoContent)
		_, err := w.Write([]byte("data"))
		require.ErrorIs(t, err, http.ErrBodyNotAllowed)
	})
	require.Empty(t, body)
	require.False(t, u.Known)
}

// The first write commits the header, even if it is held back.
func TestTapCommitsAtTheFirstWrite(t *testing.T) {
	c, w, r := stream(t, true)
	write(t, w, "data")
	require.Empty(t, c.body.String())
	require.Equal(t, []int{http.StatusOK}, c.statuses)
	write(t, w, ": 1\n\n")
	r.End()
	require.Equal(t, []int{http.StatusOK}, c.statuses)
	require.Equal(t, "data: 1\n\n", c.body.String())
}

func TestTapWaitsForTheFinalHeader(t *testing.T) {
	resp, body, result := served(t, true, func(w http.ResponseWriter) {
		w.WriteHeader(http.StatusEarlyHints)
		w.Header().Set("Content-Type", "text/event-stream")
		w.WriteHeader(http.StatusCreated)
		_, _ = io.WriteString(w, hi+used)
	})
	require.Equal(t, http.StatusCreated, resp.StatusCode)
	require.Equal(t, hi, body)
	require.EqualValues(t, 21, result.Usage(prompt).Total())
}

func TestUsageOfAHijackedConnectionIsUnknown(t *testing.T) {
	_, body, result := served(t, true, func(w http.ResponseWriter) {
		conn, rw, err := http.NewResponseController(w).Hijack()
		require.NoError(t, err)
		defer conn.Close()
		_, _ = rw.WriteString("HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nHi")
		_ = rw.Flush()
		_, err = w.Write([]byte("no"))
		require.Error(t, err)
	})
	require.Equal(t, "Hi", body)
	require.False(t, result.Known)
}

// A limitedClient accepts a limited number of bytes.
type limitedClient struct {
	*client
	room int
}

func (f *limitedClient) Write(p []byte) (int, error) {
	n := min(len(p), f.room)
	f.room -= n
	_, _ = f.client.Write(p[:n])
	if n < len(p) {
		return n, io.ErrShortWrite
	}
	return n, nil
}

func TestTapReturnsWriteErrors(t *testing.T) {
	all := hi + used + hi + done
	for _, hideUsage := range []bool{false, true} {
		for room := range len(hi + hi + done) {
			f := &limitedClient{newClient(), room}
			w, r := wrap(struct{ http.ResponseWriter }{f}, hideUsage)
			w.Header().Set("Content-Type", "text/event-stream")

			var failed error
			for i := 0; i < len(all) && failed == nil; i += 100 {
				piece := all[i:min(i+100, len(all))]
				var n int
				n, failed = w.Write([]byte(piece))
				require.GreaterOrEqual(t, n, 0)
				require.LessOrEqual(t, n, len(piece))
				if failed == nil {
					require.Equal(t, len(piece), n)
				}
			}
			require.ErrorIs(t, failed, io.ErrShortWrite)

			r.End()
			require.Len(t, f.body.String(), room)
		}
	}
}

func wrap(w http.ResponseWriter, hideUsage bool) (http.ResponseWriter, *modelapi.Tap) {
	tap, mode := new(modelapi.Tap), modelapi.ReadAll
	if hideUsage {
		mode = modelapi.HideUsage
	}
	return tap.Wrap(w, mode), tap
}

func TestHideUsage(t *testing.T) {
	const azure = `data: {"choices":[],"prompt_filter_results":[{"prompt_index":0}],"usage":null}` + "\n\n"
	tests := []struct{ name, stream, want string }{
		{"usage", first + hi + stop + used + done, first + hi + stop + done},
		{"none", first + hi + stop + done, first + hi + stop + done},
		{"alone", used, ""},
		{"choices are null", `data: {"choices":null,"usage":{}}` + "\n\n" + done, done},
		{"no choices", `data: {"usage":{"total_tokens":1}}` + "\n\n", `data: {"usage":{"total_tokens":1}}` + "\n\n"},
		{"with choices", `data: {"choices":[{}],"usage":{"total_tokens":1}}` + "\n\n", `data: {"choices":[{}],"usage":{"total_tokens":1}}` + "\n\n"},
		{"no usage", azure + hi + done, azure + hi + done},
		{"other fields", "id: 1\nevent: x\n" + used + "id: 2\n" + done, "id: 2\n" + done},
		{"more empty lines", hi + "\n\n" + used + "\n" + done, hi + "\n\n" + "\n" + done},
		{"comments", ": a\n\n: b\n" + used + ": c\n" + strings.TrimSuffix(used, "\n") + ": d\n\n" + done, ": a\n\n: b\n: c\n" + done},
		{"several lines", "data: {\"choices\":\ndata:[],\ndata: \"usage\":{}}\n\n" + done, done},
		{"space in it", "data:  { \"usage\" : { } , \"choices\" : [ ] } \n\n" + done, done},
		{"byte order mark", "\ufeff" + used + done, done},
		{"unterminated event", hi + strings.TrimSuffix(used, "\n"), hi + strings.TrimSuffix(used, "\n")},
		{"responses", created + textDelta + completed, created + textDelta + completed},
		{"no JSON", "data: {\"choices\":[],\"usage\":{}\n\n", "data: {\"choices\":[],\"usage\":{}\n\n"},
		{"in text", `data: {"choices":[{"delta":{"content":"{\"choices\":[],\"usage\":{}}"}}]}` + "\n\n", `data: {"choices":[{"delta":{"content":"{\"choices\":[],\"usage\":{}}"}}]}` + "\n\n"},
		{"nothing", "", ""},
	}

	for _, tt := range tests {
		for _, end := range []struct{ name, end string }{{"LF", "\n"}, {"CRLF", "\r\n"}, {"CR", "\r"}} {
			t.Run(tt.name+"/"+end.name, func(t *testing.T) {
				with, want := strings.ReplaceAll(tt.stream, "\n", end.end), strings.ReplaceAll(tt.want, "\n", end.end)
				c, w, r := stream(t, true)
				write(t, w, with)
				r.End()
				require.Equal(t, want, c.body.String())

				c, w, r = stream(t, false)
				write(t, w, with)
				r.End()
				require.Equal(t, with, c.body.String())
			})
		}
	}
}

func TestRelayForwardsEachEventWhenItEnds(t *testing.T) {
	c, w, _ := stream(t, true)
	for _, event := range []string{": ping\n", hi, stop, done} {
		before := c.body.String()
		write(t, w, event[:len(event)-1])
		require.Equal(t, before, c.body.String())
		write(t, w, "\n")
		require.Equal(t, before+event, c.body.String())
	}
}

func TestOnFinalRunsBeforeTheClientGetsTheFinalEvent(t *testing.T) {
	event := func(data string) string { return "data: " + data + "\n\n" }
	secondChoice := strings.NewReplacer(`"index":0`, `"index":1`).Replace
	for name, tt := range map[string]struct{ contentType, before, final, after string }{
		"end marker":    {eventStream, hi, done, ""},
		"error":         {eventStream, hi, event(`{"error":{"message":"overloaded"}}`), ""},
		"finish reason": {eventStream, hi, stop, used + done},
		"two choices":   {eventStream, hi + secondChoice(hi) + stop, secondChoice(stop), done},
		"Gemini has no end marker": {
			eventStream, event(`{"candidates":[{"content":{"parts":[{"text":"Hi"}]}}]}`), event(`{"candidates":[{"finishReason":"STOP"}]}`), "",
		},
		"JSON lines of Ollama": {
			"application/x-ndjson", `{"model":"m","response":"Hi","done":false}` + "\n", `{"model":"m","response":"","done":true}` + "\n", "",
		},
	} {
		t.Run(name, func(t *testing.T) {
			var received []string
			c := newClient()
			w := new(modelapi.Tap).OnFinal(c, func() { received = append(received, c.body.String()) })
			w.Header().Set("Content-Type", tt.contentType)

			for _, part := range []string{tt.before, tt.final, tt.after} {
				write(t, w, part)
			}
			require.Equal(t, []string{tt.before}, received, "the client's body at each call")
		})
	}
}

// In a stream of an unknown API, an event named "error" is a failure only if it is the last one.
func TestPeekDoesNotChangeTheResult(t *testing.T) {
	_, w, tap := stream(t, false)

	write(t, w, "event: error\ndata: item 1 was skipped\n\n")
	require.True(t, tap.Peek().Failed)

	write(t, w, "data: item 2\n\n")
	require.True(t, tap.End().Complete)
}
