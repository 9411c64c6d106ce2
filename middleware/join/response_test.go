package join_test

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"io"
	"net/http"
	"net/http/httptrace"
	"net/textproto"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/join"
)

// A result is the response as a client receives it.
type result struct {
	status  int
	header  http.Header
	body    string
	trailer http.Header
	aborted bool
}

func (v *visitor) result() (a result) {
	body, err := v.rest()
	a.body, a.aborted = body, err != nil
	if v.err != nil {
		return a
	}
	a.status, a.header, a.trailer = v.resp.StatusCode, v.resp.Header, v.resp.Trailer
	a.header.Del("Date")
	a.header.Del("X-Reqlock")
	return a
}

func TestSharedResponseEqualsTheUnguardedResponse(t *testing.T) {
	write := func(w io.Writer, text string) { _, _ = io.WriteString(w, text) }
	flush := func(w http.ResponseWriter) { _ = http.NewResponseController(w).Flush() }

	tests := []struct {
		name, method string
		handler      func(http.ResponseWriter)
	}{
		{"nothing", "GET", func(http.ResponseWriter) {}},
		{"header only", "GET", func(w http.ResponseWriter) { w.Header().Set("X-A", "a") }},
		{"status only", "GET", func(w http.ResponseWriter) { w.WriteHeader(http.StatusTeapot) }},
		{"flush only", "GET", func(w http.ResponseWriter) { flush(w) }},
		{"empty write", "GET", func(w http.ResponseWriter) { _, _ = w.Write(nil) }},
		{"text", "GET", func(w http.ResponseWriter) { write(w, "text") }},
		{"sniffed type", "GET", func(w http.ResponseWriter) { write(w, "<ht"); write(w, "ml>") }},
		{"sniffed type flushed", "GET", func(w http.ResponseWriter) { write(w, "<html>"); flush(w); write(w, "more") }},
		{"no type", "GET", func(w http.ResponseWriter) { w.Header()["Content-Type"] = nil; write(w, "<html>") }},
		{"long", "GET", func(w http.ResponseWriter) { write(w, strings.Repeat("0123456789", 5000)) }},
		{"error", "GET", func(w http.ResponseWriter) { http.Error(w, "upstream", http.StatusBadGateway) }},
		{"redirect", "GET", func(w http.ResponseWriter) {
			w.Header().Set("X-L", "/")
			w.WriteHeader(http.StatusSeeOther)
			write(w, "see")
		}},
		{"second status", "GET", func(w http.ResponseWriter) { w.WriteHeader(http.StatusCreated); w.WriteHeader(http.StatusTeapot) }},
		{"header changed after WriteHeader", "GET", func(w http.ResponseWriter) {
			w.WriteHeader(http.StatusOK)
			w.Header().Set("X-A", "a")
			write(w, "text")
		}},
		{"repeated header", "GET", func(w http.ResponseWriter) { w.Header()["Link"] = []string{"</a>", "</b>, </c>"}; write(w, "text") }},
		{"204", "GET", func(w http.ResponseWriter) { w.WriteHeader(http.StatusNoContent) }},
		{"204 with a body", "GET", func(w http.ResponseWriter) { w.WriteHeader(http.StatusNoContent); write(w, "text") }},
		{"304", "GET", func(w http.ResponseWriter) { w.Header().Set("Etag", `"a"`); w.WriteHeader(http.StatusNotModified) }},
		{"HEAD", "HEAD", func(w http.ResponseWriter) { write(w, "text") }},
		{"HEAD with length", "HEAD", func(w http.ResponseWriter) { w.Header().Set("Content-Length", "1000") }},
		{"HEAD long", "HEAD", func(w http.ResponseWriter) { write(w, strings.Repeat("0123456789", 5000)) }},
		{"HEAD flushed", "HEAD", func(w http.ResponseWriter) { write(w, "text"); flush(w) }},
		{"POST", "POST", func(w http.ResponseWriter) { write(w, "text") }},
		{"length", "GET", func(w http.ResponseWriter) { w.Header().Set("Content-Length", "4"); write(w, "text") }},
		{"length not reached", "GET", func(w http.ResponseWriter) { w.Header().Set("Content-Length", "9"); write(w, "text") }},
		{"length not reached flushed", "GET", func(w http.ResponseWriter) { w.Header().Set("Content-Length", "9"); write(w, "text"); flush(w) }},
		{"length without a body", "GET", func(w http.ResponseWriter) { w.Header().Set("Content-Length", "9") }},
		{"length exceeded HTTP1", "GET", func(w http.ResponseWriter) { w.Header().Set("Content-Length", "4"); write(w, "text"); write(w, "more") }},
		{"ReadFrom", "GET", func(w http.ResponseWriter) { _, _ = io.Copy(w, strings.NewReader("text")) }},
		{"ReadFrom long", "GET", func(w http.ResponseWriter) {
			_, _ = io.Copy(w, struct{ io.Reader }{strings.NewReader(strings.Repeat("x", 300<<10))})
		}},
		{"trailers declared", "GET", func(w http.ResponseWriter) {
			w.Header().Add("Trailer", "X-Sum, X-None")
			w.Header().Add("Trailer", "X-More")
			write(w, "text")
			w.Header().Set("X-Sum", "sum")
			w.Header()["X-More"] = []string{"a", "b"}
		}},
		{"trailers not declared", "GET", func(w http.ResponseWriter) {
			write(w, "text")
			flush(w)
			w.Header().Add(http.TrailerPrefix+"X-Sum", "a")
			w.Header().Add(http.TrailerPrefix+"X-Sum", "b")
		}},
		{"trailers without a body", "GET", func(w http.ResponseWriter) {
			w.Header().Set("Trailer", "X-Sum")
			w.WriteHeader(http.StatusOK)
			w.Header().Set("X-Sum", "sum")
		}},
		{"hints", "GET", func(w http.ResponseWriter) {
			w.Header().Set("Link", "</style.css>")
			w.WriteHeader(http.StatusEarlyHints)
			w.Header().Set("X-A", "a")
			w.WriteHeader(http.StatusCreated)
			write(w, "text")
		}},
		{"hints only", "GET", func(w http.ResponseWriter) { w.WriteHeader(http.StatusEarlyHints) }},
	}

	eachProtocol(t, func(t *testing.T, p setup) {
		for _, tt := range tests {
			if p.http2 && strings.HasSuffix(tt.name, "HTTP1") {
				continue // HTTP/2 also loses the earlier writes
			}

			t.Run(tt.name, func(t *testing.T) {
				s := serve(t, p)
				request := func() *http.Request { return s.request(tt.method, "/", "") }
				plain := startServer(t, p, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { tt.handler(w) }))
				r := request()
				r.URL.Host = plain.Listener.Addr().String()
				want := s.sendBy(plain.Client(), r).result()

				leader, c := s.lead(request())
				follower := s.send(request())
				s.awaitViewers(2)

				c.do(func(w http.ResponseWriter, _ *http.Request) { tt.handler(w) })
				c.end()
				assert.Equal(t, want, leader.result(), "leader")
				assert.Equal(t, want, follower.result(), "follower")
				s.awaitViewers(0)
				s.requireServes()
			})
		}
	})
}

func TestEarlyHintsReachOnlyTheLeader(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		s := serve(t, p)

		hints := make(map[string]*atomic.Int32)
		send := func(name string) *visitor {
			n := new(atomic.Int32)
			hints[name] = n
			r := s.get(name)
			return s.send(r.WithContext(httptrace.WithClientTrace(r.Context(), &httptrace.ClientTrace{
				Got1xxResponse: func(code int, header textproto.MIMEHeader) error {
					assert.Equal(t, http.StatusEarlyHints, code)
					assert.Equal(t, "</style.css>", header.Get("Link"))
					n.Add(1)
					return nil
				},
			})))
		}

		leader := send("leader")
		c := s.next()
		follower := send("follower")
		s.awaitViewers(2)

		c.do(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Link", "</style.css>")
			w.WriteHeader(http.StatusEarlyHints)
		})

		late := send("late")
		s.awaitViewers(3)
		c.do(func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(http.StatusCreated)
			_, _ = io.WriteString(w, "made")
		})
		c.end()

		for _, v := range []*visitor{leader, follower, late} {
			assert.Equal(t, http.StatusCreated, v.head().StatusCode)
			assert.Equal(t, "made", v.whole())
		}
		assert.EqualValues(t, 1, hints["leader"].Load())
		assert.Zero(t, hints["follower"].Load()+hints["late"].Load())
	})
}

// There are few clients, because in HTTP/2 all copies pass through one TLS connection before the
// handler can finish.
func TestLargeBinaryResponseReachesAllClients(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		p.sharer = append(p.sharer, join.WithKept(8<<20)) // large enough that no client is aborted
		s := serve(t, p)
		data := []byte(sitetest.Noise(5 << 20))
		leader, c := s.lead(s.get("leader"))
		all := append(s.join(2), leader)

		done := c.begin(func(w http.ResponseWriter, _ *http.Request) {
			_, err := io.Copy(w, bytes.NewReader(data))
			assert.NoError(t, err)
		})

		sums := make(chan [32]byte, len(all))
		for _, v := range all {
			go func() {
				text, err := v.rest()
				assert.NoError(t, err)
				sums <- sha256.Sum256([]byte(text))
			}()
		}

		s.await(done, "the handler")
		c.end()
		for range all {
			require.Equal(t, sha256.Sum256(data), <-sums)
		}
	})
}

// setOuterHeaders sets headers that are typical of outer middleware.
func setOuterHeaders(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h := w.Header()
		h.Set("Access-Control-Allow-Origin", r.Header.Get("Origin"))
		h.Set("X-Request-Id", r.UserAgent())
		h.Set("X-Replaced", "outside "+r.UserAgent())
		h.Set("X-Deleted", "outside")
		h.Add("Vary", "Origin")
		h.Add("Set-Cookie", "visit="+r.UserAgent())
		next.ServeHTTP(w, r)
	})
}

func TestOuterHeadersAreNotShared(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		p.outer = setOuterHeaders
		s := serve(t, p)
		request := func(name string) *http.Request {
			r := s.get(name)
			r.Header.Set("Origin", "https://a.example")
			return r
		}

		leader, c := s.lead(request("one"))
		followers := map[string]*visitor{"two": s.send(request("two")), "three": s.send(request("three"))}
		s.awaitViewers(3)

		c.do(func(w http.ResponseWriter, _ *http.Request) {
			h := w.Header()
			h.Add("Vary", "Accept")
			h.Set("X-Replaced", "by the handler")
			h.Set("X-New", "new")
			h.Del("X-Deleted")
			w.WriteHeader(http.StatusAccepted)
			h.Set("X-New", "too late")
		})
		c.end()

		followers["one"] = leader
		for name, v := range followers {
			resp := v.head()
			assert.Equal(t, http.StatusAccepted, resp.StatusCode)
			assert.Equal(t, []string{"https://a.example"}, resp.Header["Access-Control-Allow-Origin"])
			assert.Equal(t, []string{name}, resp.Header["X-Request-Id"])
			assert.Equal(t, []string{"visit=" + name}, resp.Header["Set-Cookie"])
			assert.Equal(t, []string{"Origin", "Accept"}, resp.Header["Vary"])
			assert.Equal(t, []string{"by the handler"}, resp.Header["X-Replaced"])
			assert.Equal(t, []string{"new"}, resp.Header["X-New"])
			assert.NotContains(t, resp.Header, "X-Deleted")
		}
	})
}

// zip is a compressing middleware.
func zip(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Add("Vary", "Accept-Encoding")
		if !strings.Contains(r.Header.Get("Accept-Encoding"), "gzip") {
			next.ServeHTTP(w, r)
			return
		}
		sitetest.Gzip(next).ServeHTTP(w, r)
	})
}

// The compressor can be an inner or an outer middleware. In both cases each client receives the
// encoding that it accepts, as the handler flushes.
func TestFollowersReceiveTheirAcceptedEncoding(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		for _, where := range []string{"inside", "outside"} {
			t.Run(where, func(t *testing.T) {
				p := p
				if where == "inside" {
					p.inner = zip
				} else {
					p.outer = zip
				}
				s := serve(t, p)
				request := func(encoding string) *http.Request {
					r := s.get("")
					r.Header.Set("Accept-Encoding", encoding)
					return r
				}

				for _, encoding := range []string{"gzip", "identity"} {
					v, c := s.lead(request(encoding))
					all := []*visitor{v, s.send(request(encoding)), s.send(request(encoding))}
					s.awaitViewers(3)
					other := s.send(request("gzip, identity")) // does not join
					s.awaitViewers(4)

					c.write("first,")
					bodies := make([]io.Reader, len(all))
					for i, v := range all {
						bodies[i] = unzip(t, v.head())
						assert.Equal(t, encoding == "gzip", v.head().Header.Get("Content-Encoding") == "gzip")
						assert.Equal(t, []string{"Accept-Encoding"}, v.head().Header["Vary"])
						got := make([]byte, len("first,"))
						_, err := io.ReadFull(bodies[i], got) // before the handler writes more
						require.NoError(t, err)
						assert.Equal(t, "first,", string(got))
					}

					c.write("second")
					c.end()
					for _, body := range bodies {
						got, err := io.ReadAll(body)
						assert.NoError(t, err)
						assert.Equal(t, "second", string(got))
					}

					c = s.next()
					c.write("other")
					c.end()
					got, err := io.ReadAll(unzip(t, other.head()))
					assert.NoError(t, err)
					assert.Equal(t, "other", string(got))
				}
			})
		}
	})
}

func unzip(t *testing.T, resp *http.Response) io.Reader {
	t.Helper()
	if resp.Header.Get("Content-Encoding") != "gzip" {
		return resp.Body
	}
	r, err := gzip.NewReader(resp.Body)
	require.NoError(t, err)
	return r
}

func TestAbortIsVisibleThroughGzip(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		p.outer = zip
		s := serve(t, p)
		request := func() *http.Request {
			r := s.get("")
			r.Header.Set("Accept-Encoding", "gzip")
			return r
		}

		leader, c := s.lead(request())
		follower := s.send(request())
		s.awaitViewers(2)

		c.write("half")
		c.begin(func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) })
		for _, v := range []*visitor{leader, follower} {
			got, err := io.ReadAll(unzip(t, v.head()))
			assert.Equal(t, "half", string(got))
			assert.Error(t, err)
		}
	})
}

func TestResponseControllerReachesTheConnection(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		s := serve(t, p)
		v, c := s.lead(s.get(""))

		c.do(func(w http.ResponseWriter, _ *http.Request) {
			out := http.NewResponseController(w)
			assert.NoError(t, out.SetReadDeadline(time.Time{}))
			assert.NoError(t, out.SetWriteDeadline(time.Time{}))
			assert.NoError(t, out.EnableFullDuplex())
			assert.NoError(t, out.Flush())
		})
		c.end()
		assert.Empty(t, v.whole())
	})
}
