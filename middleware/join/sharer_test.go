package join_test

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
)

func TestEqualRequestsShareOneResponse(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		for _, streams := range []bool{false, true} {
			t.Run(fmt.Sprintf("streams=%v", streams), func(t *testing.T) {
				s := serve(t, p)

				// Without an open connection, the HTTP/2 client would start one TLS handshake per request.
				s.requireServes()

				all := make([]*visitor, 200)
				for i := range all {
					all[i] = s.send(s.request(http.MethodPost, "/", "hello"))
				}
				c := s.next()
				s.awaitViewers(len(all))

				text := c.writeTokens(streams)
				c.end()
				requireShared(t, all, text)
			})
		}
	})
}

func TestNewPanicsOnInvalidOptions(t *testing.T) {
	tests := []struct {
		name string
		opts []join.Option
		want []string
	}{
		{"nil option", []join.Option{nil}, []string{"option 1 of 1 is nil"}},
		{"kept", []join.Option{join.WithKept(16<<10 - 1)}, []string{"WithKept: 16383 bytes"}},
		{"several errors", []join.Option{join.WithPrivate(), nil, join.WithKept(-1)}, []string{"option 2 of 3 is nil", "WithKept: -1 bytes"}},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			defer func() {
				err, ok := recover().(error)
				require.True(t, ok, "no panic with an error")
				for _, want := range tt.want {
					assert.ErrorContains(t, err, want)
				}
			}()
			join.New(nil, tt.opts...)
		})
	}
}

// requireSeparate checks that the second of two concurrent requests runs the handler itself. c is
// the call of the first request.
func (s *site) requireSeparate(first *visitor, c *call, second *visitor) {
	s.t.Helper()
	s.awaitViewers(2)
	c.do(respondWith("first"))
	c.end()
	assert.NotContains(s.t, first.whole(), "second")
	assert.NotEqual(s.t, "joined", first.role())

	c = s.next()
	c.do(respondWith("second"))
	c.end()
	assert.NotContains(s.t, second.whole(), "first")
	assert.Equal(s.t, "second", second.head().Header.Get("X-Answer"))
	assert.NotEqual(s.t, "joined", second.role())
}

// requireJoined checks that both requests receive the response to the first request.
func (s *site) requireJoined(first *visitor, c *call, second *visitor) {
	s.t.Helper()
	s.awaitViewers(2)
	c.do(respondWith("first"))
	c.end()
	assert.Equal(s.t, []string{"first", "first"}, readAll([]*visitor{first, second}))
	assert.Equal(s.t, "joined", second.role())
}

func respondWith(text string) func(http.ResponseWriter, *http.Request) {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("X-Answer", text)
		_, _ = w.Write([]byte(text))
	}
}

// The tests of middleware.Fingerprint list the parts of a request that are compared.
func TestOnlyEqualRequestsJoin(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		s := serve(t, p)
		request := func(change sitetest.Change) *http.Request {
			r := s.request(http.MethodPost, "/", "prompt")
			change(r)
			return r
		}
		first, c := s.lead(request(sitetest.Set("X-Varnish", "4")))
		s.requireJoined(first, c, s.send(request(sitetest.Set("X-Varnish", "6"))))

		first, c = s.lead(request(sitetest.Set("Authorization", "Bearer a")))
		s.requireSeparate(first, c, s.send(request(sitetest.Set("Authorization", "Bearer b"))))

		first, c = s.lead(request(sitetest.Body("prompt A")))
		s.requireSeparate(first, c, s.send(request(sitetest.Body("prompt B"))))
	})
}

// requireNotJoinable sends two equal requests. It checks that each request runs the handler, and
// that the handler reads the original body.
func (s *site) requireNotJoinable(request func() *http.Request, body string) {
	s.t.Helper()
	first, c := s.lead(request())
	second := s.send(request())
	s.awaitWaiters(1)
	s.awaitViewers(0)

	for i, v := range []*visitor{first, second} {
		if i > 0 {
			c = s.next()
		}

		run := fmt.Sprintf("run %d", i)
		c.do(func(w http.ResponseWriter, r *http.Request) {
			got, err := io.ReadAll(r.Body)
			assert.NoError(s.t, err)
			assert.Equal(s.t, body, string(got))
			_, _ = io.WriteString(w, run)
		})
		c.end()
		assert.Equal(s.t, run, v.whole())
		assert.Equal(s.t, []string{"leader", "queued"}[i], v.role())
	}
}

// In HTTP/2, a request without a body has an empty Body instead of http.NoBody.
func TestOnlyRequestsWithoutABodyJoinIfMaxBodyIsZero(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		p.guard = []middleware.Option{middleware.WithMaxBody(0)}
		s := serve(t, p)
		s.requireNotJoinable(func() *http.Request { return s.request(http.MethodPost, "/", "b") }, "b")
		first, c := s.lead(s.get(""))
		s.requireJoined(first, c, s.send(s.get("")))
	})
}

// The handler reads the whole body, whether it runs for the leader or for a follower.
func TestHandlerReceivesTheWholeRequestBody(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		for name, key := range map[string]keyfuncs.Func{"not read": nil, "read by the key function": keyfuncs.JSON("user")} {
			t.Run(name, func(t *testing.T) {
				p := p
				p.key = key
				s := serve(t, p)
				body := `{"user":"u","prompt":"` + strings.Repeat("long ", 50_000) + `"}`

				leader, c := s.lead(s.request(http.MethodPost, "/", body))
				follower := s.send(s.request(http.MethodPost, "/", body))
				s.awaitViewers(2)

				for i, v := range []*visitor{leader, follower} {
					if i > 0 {
						c = s.next()
					}
					c.do(func(w http.ResponseWriter, r *http.Request) {
						got, err := io.ReadAll(r.Body)
						assert.NoError(t, err)
						assert.True(t, body == string(got), "%d bytes of %d", len(got), len(body))
						assert.EqualValues(t, len(body), r.ContentLength)
						w.Header().Set("Set-Cookie", "a=b") // makes the follower run the handler too
					})
					c.end()
					assert.Empty(t, v.whole())
				}
			})
		}
	})
}

// net/http treats a body that ends early as a disconnect.
func TestTruncatedRequestBodyCountsAsDisconnect(t *testing.T) {
	s := serve(t, setup{})
	conn, err := net.Dial("tcp", s.Listener.Addr().String())
	require.NoError(t, err)
	defer func() { _ = conn.Close() }()

	_, err = io.WriteString(conn, "POST / HTTP/1.1\r\nHost: h\r\nX-User: u\r\nContent-Length: 10\r\n\r\nhalf")
	require.NoError(t, err)
	require.NoError(t, conn.(*net.TCPConn).CloseWrite())

	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	require.NoError(t, err)
	defer func() { _ = resp.Body.Close() }()
	assert.Equal(t, 499, resp.StatusCode)
	s.requireServes()
}

func TestBodyReadErrorReachesTheHandler(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		p.outer = func(next http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				r.Body = http.MaxBytesReader(w, r.Body, 4)
				next.ServeHTTP(w, r)
			})
		}
		s := serve(t, p)

		v, c := s.lead(s.request(http.MethodPost, "/", "too long"))
		c.do(func(w http.ResponseWriter, r *http.Request) {
			got, err := io.ReadAll(r.Body)
			assert.Equal(t, "too ", string(got))
			_, ok := errors.AsType[*http.MaxBytesError](err)
			assert.True(t, ok, "%v", err)
			w.WriteHeader(http.StatusRequestEntityTooLarge)
		})
		c.end()
		assert.Equal(t, http.StatusRequestEntityTooLarge, v.head().StatusCode)
	})
}

func TestFullDuplex(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		s := serve(t, p)
		in, out := io.Pipe()
		defer func() { _ = out.Close() }()

		r := s.request(http.MethodPost, "/", "")
		r.Body, r.ContentLength = in, -1
		v, c := s.lead(r)
		c.do(func(w http.ResponseWriter, _ *http.Request) {
			assert.NoError(t, http.NewResponseController(w).EnableFullDuplex())
		})

		for i := range 5 {
			line := fmt.Sprintf("line %d\n", i)
			done := c.begin(func(w http.ResponseWriter, r *http.Request) {
				p := make([]byte, len(line))
				_, err := io.ReadFull(r.Body, p)
				assert.NoError(t, err)
				_, _ = w.Write(p)
				assert.NoError(t, http.NewResponseController(w).Flush())
			})

			_, err := io.WriteString(out, line)
			require.NoError(t, err)
			s.await(done, "the echo")
			v.reads(line)
		}

		require.NoError(t, out.Close())
		c.end()
		assert.Empty(t, v.whole())
	})
}

func TestExpect100ContinueIsAnswered(t *testing.T) {
	s := serve(t, setup{})
	conn, err := net.Dial("tcp", s.Listener.Addr().String())
	require.NoError(t, err)
	defer func() { _ = conn.Close() }()

	_, err = io.WriteString(conn, "POST / HTTP/1.1\r\nHost: h\r\nX-User: u\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n")
	require.NoError(t, err)
	in := bufio.NewReader(conn)
	resp, err := http.ReadResponse(in, nil)
	require.NoError(t, err)
	require.Equal(t, http.StatusContinue, resp.StatusCode)

	_, err = io.WriteString(conn, "body")
	require.NoError(t, err)
	c := s.next()
	c.do(func(w http.ResponseWriter, r *http.Request) {
		got, err := io.ReadAll(r.Body)
		assert.NoError(t, err)
		_, _ = w.Write(got)
	})
	c.end()

	resp, err = http.ReadResponse(in, nil)
	require.NoError(t, err)
	got, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	assert.Equal(t, "body", string(got))
}

// The request has no header that announces a stream.
func TestFollowersGetEachTokenAsItIsWritten(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		s := serve(t, p)
		leader, c := s.lead(s.get("leader"))
		all := append(s.join(2), leader)

		c.do(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", "text/event-stream")
			w.(http.Flusher).Flush() // sends only the header
		})
		for _, v := range all {
			assert.Equal(t, "text/event-stream", v.head().Header.Get("Content-Type"))
		}

		var written strings.Builder
		for i := range 5 {
			token := fmt.Sprintf("data: %d\n\n", i)
			written.WriteString(token)
			c.write(token)
			for _, v := range all {
				v.reads(token)
			}

			late := s.join(1)[0] // immediately receives all earlier tokens
			late.reads(written.String())
			all = append(all, late)
		}

		c.end()
		for _, rest := range readAll(all) {
			assert.Empty(t, rest)
		}
	})
}

func TestLongStreamUsesBoundedMemory(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}

	eachProtocol(t, func(t *testing.T, p setup) {
		p.sharer = append(p.sharer, join.WithKept(kept))
		s := serve(t, p)
		leader, c := s.lead(s.get("leader"))
		all := append(s.join(2), leader)

		stream := func(bytes int) {
			for n := range bytes / piece {
				c.write(text(n))
				for _, v := range all {
					v.reads(text(n))
				}
			}
		}

		stream(kept)
		early := s.join(1)[0] // the start of the response is still kept
		all = append(all, early)
		early.reads(text(0) + text(1) + text(2) + text(3))

		stream(1 << 20)
		before := inUse().heap
		stream(8 << 20)
		assert.Less(t, inUse().heap, before+1<<20, "memory grows with the stream")

		late := s.send(s.get("late")) // starts a new run
		s.awaitWaiters(1)
		later := s.send(s.get("later")) // joins the new run
		s.awaitViewers(2)
		c.write("end")
		c.end()
		for _, rest := range readAll(all) {
			assert.Equal(t, "end", rest)
		}

		c = s.next()
		c.write("anew")
		c.end()
		assert.Equal(t, []string{"anew", "anew"}, readAll([]*visitor{late, later}))
		assert.Equal(t, []string{"queued", "joined"}, []string{late.role(), later.role()})
	})
}
