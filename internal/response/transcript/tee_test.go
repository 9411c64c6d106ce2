package transcript_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"net/textproto"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/guard/memlimit"
	"github.com/reqlock/reqlock/internal/response/blocks"
	"github.com/reqlock/reqlock/internal/response/transcript"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

// maxCopy is the size limit of a copy in these tests.
const maxCopy = 10

// serveTeed starts a server. Its handler gets both the original writer and the writer of a Tee.
func serveTeed(t *testing.T, http2, detached bool, handler func(w, teed http.ResponseWriter, r *http.Request)) (*httptest.Server, <-chan *transcript.Copy) {
	t.Helper()
	copies := make(chan *transcript.Copy, 1)
	s := sitetest.Serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("X-Outer", "outer")
		tee, teed := transcript.NewTee(w, blocks.Limit{Bytes: maxCopy}, new(memlimit.Hold), detached)
		defer func() { copies <- tee.Finish() }()

		assert.Implements(t, (*http.Flusher)(nil), teed)
		_, canHijack := teed.(http.Hijacker)
		assert.Equal(t, !http2, canHijack, "only HTTP/1 has a Hijacker")
		handler(w, teed, r)
	}), http2)
	return s, copies
}

func eachProtocol(t *testing.T, test func(t *testing.T, http2 bool)) {
	t.Run("HTTP1", func(t *testing.T) { test(t, false) })
	t.Run("HTTP2", func(t *testing.T) { test(t, true) })
}

// send sends a request, and returns when the response header has arrived.
func send(ctx context.Context, t *testing.T, s *httptest.Server, method string) *http.Response {
	t.Helper()
	r, err := http.NewRequestWithContext(ctx, method, s.URL, nil)
	require.NoError(t, err)
	resp, err := s.Client().Do(r)
	require.NoError(t, err)
	t.Cleanup(func() { _ = resp.Body.Close() })
	return resp
}

// writeAndFlush writes text and flushes it.
func writeAndFlush(w http.ResponseWriter, text string) error {
	_, err := io.WriteString(w, text)
	return errors.Join(err, http.NewResponseController(w).Flush())
}

// handlerFields returns the header or trailer fields that a handler has set, with the names that
// the client sees.
func handlerFields(h http.Header) http.Header {
	own := http.Header{}
	for name, lines := range h {
		switch name {
		case "Date", "Content-Type", "Content-Length", "Trailer": // set by the server, or checked separately
		default:
			own[strings.TrimPrefix(name, http.TrailerPrefix)] = lines
		}
	}
	return own
}

func TestTeeCopyEqualsTheClientsResponse(t *testing.T) {
	write := func(t *testing.T, w io.Writer, text string, want error) {
		n, err := io.WriteString(w, text)
		assert.Equal(t, want, err)
		if want == nil {
			assert.Equal(t, len(text), n)
		} else {
			assert.Zero(t, n)
		}
	}

	tests := []struct {
		name    string
		method  string
		handler func(t *testing.T, w http.ResponseWriter)
		body    string          // as the client receives it
		want    transcript.Copy // without the fields that are compared with the client's response
	}{
		{"header, flushes and trailers", "GET", func(t *testing.T, w http.ResponseWriter) {
			h := w.Header()
			h["X-Lines"] = []string{"a, b", "c"}
			h.Del("X-Outer")
			h.Set("Trailer", "X-Sum")
			w.WriteHeader(http.StatusCreated)
			h.Set("X-Late", "too late")

			assert.NoError(t, writeAndFlush(w, ""))
			write(t, w, "so", nil)
			assert.NoError(t, writeAndFlush(w, "me "))
			assert.NoError(t, writeAndFlush(w, ""))
			write(t, w, "text", nil)

			h.Set("X-Sum", "9")
			h.Set(http.TrailerPrefix+"X-Also", "b")
		}, "some text", transcript.Copy{Length: -1, Size: 9, Body: bodyOf("some text", 0, 5)}},
		{"Content-Length", "GET", func(t *testing.T, w http.ResponseWriter) {
			w.Header().Set("Content-Length", "4")
			write(t, w, "text", nil)
		}, "text", transcript.Copy{Length: 4, Size: 4, Body: bodyOf("text")}},
		{"more than the Content-Length", "GET", func(t *testing.T, w http.ResponseWriter) {
			w.Header().Set("Content-Length", "4")
			assert.NoError(t, writeAndFlush(w, "text"))
			write(t, w, "more", http.ErrContentLength)
		}, "text", transcript.Copy{Length: 4, Size: 4, Body: bodyOf("text", 4)}},
		{"ReadFrom", "GET", func(t *testing.T, w http.ResponseWriter) {
			w.WriteHeader(http.StatusOK)
			_, err := io.Copy(w, struct{ io.Reader }{strings.NewReader("text")})
			assert.NoError(t, err)
		}, "text", transcript.Copy{Length: -1, Size: 4, Body: bodyOf("text")}},
		{"at the limit", "GET", func(t *testing.T, w http.ResponseWriter) {
			write(t, w, "0123456789", nil)
		}, "0123456789", transcript.Copy{Length: -1, Size: 10, Body: bodyOf("0123456789")}},
		{"too long", "GET", func(t *testing.T, w http.ResponseWriter) {
			assert.NoError(t, writeAndFlush(w, "0123456789"))
			assert.NoError(t, writeAndFlush(w, "a"))
			assert.NoError(t, writeAndFlush(w, "b"))
		}, "0123456789ab", transcript.Copy{Length: -1, Size: 12, Err: transcript.ErrTooLong}},
		{"nothing", "GET", func(_ *testing.T, w http.ResponseWriter) {
			w.Header().Set("X-Handler", "a")
		}, "", transcript.Copy{Length: -1}},
		{"HEAD", "HEAD", func(t *testing.T, w http.ResponseWriter) {
			w.Header().Set("Content-Length", "9")
			write(t, w, "text", nil)
		}, "", transcript.Copy{Length: 9, Size: 4, Body: bodyOf("text")}},
		{"204", "GET", func(t *testing.T, w http.ResponseWriter) {
			w.WriteHeader(http.StatusNoContent)
			write(t, w, "text", http.ErrBodyNotAllowed)
		}, "", transcript.Copy{Length: -1}},
		{"304", "GET", func(t *testing.T, w http.ResponseWriter) {
			w.Header().Set("Etag", `"x"`)
			w.WriteHeader(http.StatusNotModified)
			write(t, w, "text", http.ErrBodyNotAllowed)
		}, "", transcript.Copy{Length: -1}},
	}

	eachProtocol(t, func(t *testing.T, http2 bool) {
		for _, tt := range tests {
			t.Run(tt.name, func(t *testing.T) {
				s, copies := serveTeed(t, http2, false, func(_, w http.ResponseWriter, _ *http.Request) { tt.handler(t, w) })
				resp := send(t.Context(), t, s, tt.method)
				body, err := io.ReadAll(resp.Body)
				require.NoError(t, err)
				require.Equal(t, tt.body, string(body))

				c := <-copies
				require.Equal(t, resp.StatusCode, c.Head.Status)
				require.Equal(t, handlerFields(resp.Header), handlerFields(c.Header))
				changed := http.Header{"X-Outer": {"outer"}}
				c.Head.Header.Apply(changed)
				require.Equal(t, c.Header, changed)
				require.Equal(t, handlerFields(resp.Trailer), handlerFields(c.Trailer))

				if c.Length >= 0 {
					require.EqualValues(t, resp.ContentLength, c.Length)
				}
				require.False(t, c.Short(tt.method))
				require.Equal(t, tt.want.Body.Blocks(), c.Body.Blocks())
				c.Head, c.Header, c.Trailer, c.Body = transcript.Head{}, nil, nil, tt.want.Body
				require.Equal(t, tt.want, *c)
			})
		}
	})
}

func TestTeeSendsEarlyHintsWithoutCopyingThem(t *testing.T) {
	eachProtocol(t, func(t *testing.T, http2 bool) {
		s, copies := serveTeed(t, http2, false, func(_, w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Link", "</style.css>; rel=preload")
			w.WriteHeader(http.StatusEarlyHints)
			w.Header().Del("Link")
			w.WriteHeader(http.StatusAccepted)
		})

		var hints []string
		ctx := httptrace.WithClientTrace(t.Context(), &httptrace.ClientTrace{Got1xxResponse: func(status int, h textproto.MIMEHeader) error {
			hints = append(hints, fmt.Sprint(status, h["Link"]))
			return nil
		}})

		resp := send(ctx, t, s, http.MethodGet)
		require.Equal(t, []string{"103 [</style.css>; rel=preload]"}, hints)
		require.Equal(t, http.StatusAccepted, resp.StatusCode)
		require.Empty(t, resp.Header["Link"])

		c := <-copies
		require.Equal(t, http.StatusAccepted, c.Head.Status)
		require.Empty(t, c.Header["Link"])
	})
}

// The wrapped writer would accept these writes.
func TestTeeRejectsAForbiddenBody(t *testing.T) {
	for _, tt := range []struct {
		status int
		length string
		want   error
	}{
		{http.StatusNoContent, "", http.ErrBodyNotAllowed},
		{http.StatusNotModified, "4", http.ErrBodyNotAllowed},
		{http.StatusOK, "3", http.ErrContentLength},
	} {
		tee, w := transcript.NewTee(bare{}, blocks.Limit{Bytes: maxCopy}, new(memlimit.Hold), true)
		w.Header().Set("Content-Length", tt.length)
		w.WriteHeader(tt.status)

		n, err := io.WriteString(w, "text")
		require.Equal(t, tt.want, err)
		require.Zero(t, n)
		require.Empty(t, tee.Finish().Body)
	}
}

// The client disconnects after the first piece. A detached Tee still copies the whole body.
func TestDisconnectFailsWritesUnlessTheTeeIsDetached(t *testing.T) {
	for _, detached := range []bool{false, true} {
		t.Run(fmt.Sprint("detached=", detached), func(t *testing.T) {
			eachProtocol(t, func(t *testing.T, http2 bool) {
				s, copies := serveTeed(t, http2, detached, func(w, teed http.ResponseWriter, r *http.Request) {
					assert.NoError(t, writeAndFlush(teed, ""))
					assert.NoError(t, writeAndFlush(teed, "a "))

					<-r.Context().Done()
					for writeAndFlush(w, "x") == nil { // until the server has detected the disconnect
					}
					if !detached {
						assert.Error(t, writeAndFlush(teed, "few "))
						return
					}
					assert.NoError(t, writeAndFlush(teed, "few "))
					assert.NoError(t, writeAndFlush(teed, "more"))
				})

				ctx, leave := context.WithTimeout(t.Context(), 10*time.Second)
				defer leave()
				resp := send(ctx, t, s, http.MethodGet)
				_, err := io.ReadFull(resp.Body, make([]byte, len("a ")))
				require.NoError(t, err)

				leave()
				c := <-copies
				require.Equal(t, detached, c.Unsent)
				require.Equal(t, !detached, c.Failed)
				if detached {
					require.Equal(t, new(bodyOf("a few more", 0, 2, 6, 10)).Blocks(), c.Body.Blocks())
				}
			})
		})
	}
}

func TestOnlyASuccessfulHijackDiscardsTheCopy(t *testing.T) {
	s, copies := serveTeed(t, false, false, func(_, w http.ResponseWriter, _ *http.Request) {
		assert.NoError(t, writeAndFlush(w, "some "))
		conn, _, err := http.NewResponseController(w).Hijack()
		if assert.NoError(t, err) {
			defer conn.Close()
			fmt.Fprint(conn, "4\r\ntext\r\n0\r\n\r\n")
		}
	})

	resp := send(t.Context(), t, s, http.MethodGet)
	body, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	require.Equal(t, "some text", string(body))

	c := <-copies
	require.Equal(t, transcript.ErrHijacked, c.Err)
	require.Empty(t, c.Body)

	tee, w := transcript.NewTee(failingHijacker{}, blocks.Limit{Bytes: maxCopy}, new(memlimit.Hold), false)
	_, _, err = http.NewResponseController(w).Hijack()
	require.Equal(t, errCut, err)
	require.NoError(t, tee.Finish().Err)
}

type failingHijacker struct{ bare }

func (failingHijacker) Hijack() (net.Conn, *bufio.ReadWriter, error) { return nil, nil, errCut }

// bodyOf returns a body with flush points at the given offsets.
func bodyOf(text string, offsets ...int64) (b blocks.Buffer) {
	for _, offset := range offsets {
		b.Write(text[b.Size():offset])
		b.Flush()
	}
	b.Write(text[b.Size():])
	return b
}
