package keyfuncs_test

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"testing/iotest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
)

var userAndSession = keyfuncs.Join(keyfuncs.JSON("user"), keyfuncs.JSON("metadata.session_id"))

const chat = `{"user":"u1","metadata":{"session_id":"s1"}}`

// source is a body that records its use.
type source struct {
	io.Reader
	reads  int
	closed bool
}

func (s *source) Read(p []byte) (int, error) {
	if s.closed {
		return 0, http.ErrBodyReadAfterClose
	}
	s.reads++
	return s.Reader.Read(p)
}

func (s *source) Close() error { s.closed = true; return nil }

// streamed returns a request with a body of unknown length.
func streamed(body io.Reader) (*http.Request, *source) {
	src := &source{Reader: body}
	r := httptest.NewRequest(http.MethodPost, "/", src)
	r.ContentLength = -1
	return r, src
}

// sized returns a JSON object of n bytes.
func sized(n int) string {
	const head, tail = `{"user":"u1","pad":"`, `"}`
	return head + strings.Repeat("x", n-len(head)-len(tail)) + tail
}

func TestHandlerReadsTheWholeBody(t *testing.T) {
	for name, read := range map[string]func(io.Reader) io.Reader{
		"single read":                 func(r io.Reader) io.Reader { return r },
		"byte by byte":                iotest.OneByteReader,
		"in halves":                   iotest.HalfReader,
		"EOF with data":               iotest.DataErrReader,
		"byte by byte, EOF with data": func(r io.Reader) io.Reader { return iotest.DataErrReader(iotest.OneByteReader(r)) },
	} {
		t.Run(name, func(t *testing.T) {
			r, _ := streamed(read(strings.NewReader(chat)))
			is("u1:s1").check(t, userAndSession, r)
			require.NoError(t, iotest.TestReader(r.Body, []byte(chat)))
		})
	}
}

func TestBodyIsReadOnceForSeveralFuncs(t *testing.T) {
	r, src := streamed(strings.NewReader(chat))
	is("u1").check(t, keyfuncs.JSON("user"), r)
	body, reads := r.Body, src.reads
	is("u1:s1").check(t, userAndSession, r)
	assert.Same(t, body, r.Body)
	assert.Equal(t, reads, src.reads)

	// A Func also works after the handler has started to read, and keeps the handler's position.
	_, err := io.ReadFull(r.Body, make([]byte, 10))
	require.NoError(t, err)
	is("u1:s1").check(t, userAndSession, r)
	rest, err := io.ReadAll(r.Body)
	require.NoError(t, err)
	assert.Equal(t, chat[10:], string(rest))
}

func TestAbsentBodyIsMissing(t *testing.T) {
	for name, body := range map[string]io.ReadCloser{"nil": nil, "NoBody": http.NoBody} {
		t.Run(name, func(t *testing.T) {
			r := request("Content-Type", urlencoded)
			r.Body = body
			for _, f := range []keyfuncs.Func{keyfuncs.JSON("user"), keyfuncs.FormValue("user")} {
				_, err := f(r)
				assert.ErrorIs(t, err, keyfuncs.ErrMissing)
			}
			assert.Equal(t, body, r.Body)
		})
	}

	r, _ := streamed(strings.NewReader("")) // an empty chunked body
	missing(`keyfuncs: JSON "user": missing`).check(t, keyfuncs.JSON("user"), r)
}

func assertTooLarge(t *testing.T, err error, limit int64) {
	t.Helper()
	tooLarge, ok := errors.AsType[*http.MaxBytesError](err)
	require.True(t, ok, "%v", err)
	assert.Equal(t, limit, tooLarge.Limit)
	assert.False(t, isClientError(err))
	assert.EqualError(t, err, "keyfuncs: reading the request body: http: request body too large")
}

func TestBodyAtTheLimitIsAccepted(t *testing.T) {
	r, _ := streamed(strings.NewReader(sized(keyfuncs.MaxBody)))
	is("u1").check(t, keyfuncs.JSON("user"), r)
}

func TestOversizedBodyStaysReadable(t *testing.T) {
	for _, size := range []int{keyfuncs.MaxBody + 1, 3 * keyfuncs.MaxBody} {
		body := sized(size)
		r, src := streamed(strings.NewReader(body))
		for range 2 {
			_, err := keyfuncs.FirstOf(keyfuncs.JSON("user"), keyfuncs.Const("fallback"))(r)
			assertTooLarge(t, err, keyfuncs.MaxBody)
		}

		got, err := io.ReadAll(r.Body)
		require.NoError(t, err)
		assert.True(t, body == string(got))
		require.NoError(t, r.Body.Close())
		assert.True(t, src.closed)
	}

	r := form("POST", urlencoded, "order=o1&pad="+strings.Repeat("x", keyfuncs.MaxBody))
	r.ContentLength = -1
	_, err := keyfuncs.FormValue("order")(r)
	assertTooLarge(t, err, keyfuncs.MaxBody)
}

func TestDeclaredOversizedBodyIsNotRead(t *testing.T) {
	r, src := streamed(strings.NewReader(chat))
	r.ContentLength = keyfuncs.MaxBody + 1
	before := r.Body
	_, err := keyfuncs.JSON("user")(r)
	assertTooLarge(t, err, keyfuncs.MaxBody)
	assert.Same(t, before, r.Body)
	assert.Zero(t, src.reads)
}

func TestOuterMaxBytesReaderLimitsTheBody(t *testing.T) {
	r, _ := streamed(strings.NewReader(chat))
	r.Body = http.MaxBytesReader(httptest.NewRecorder(), r.Body, 10)
	_, err := keyfuncs.JSON("user")(r)
	assertTooLarge(t, err, 10)

	got, err := io.ReadAll(r.Body)
	assert.Equal(t, chat[:10], string(got))
	_, ok := errors.AsType[*http.MaxBytesError](err)
	assert.True(t, ok)
}

func TestReadErrorIsMalformedAndReachesTheHandler(t *testing.T) {
	broken := errors.New("connection reset by peer")
	r, src := streamed(io.MultiReader(strings.NewReader(chat[:20]), iotest.ErrReader(broken)))

	for range 2 {
		key, err := userAndSession(r)
		assert.Empty(t, key)
		require.ErrorIs(t, err, broken)
		require.ErrorIs(t, err, keyfuncs.ErrMalformed, "a read error is a client error")
		assert.NotContains(t, err.Error(), broken.Error())
	}

	src.Reader = strings.NewReader("data that must not be read")
	for range 2 {
		got, err := io.ReadAll(r.Body)
		assert.Equal(t, broken, err)
		assert.Contains(t, []string{chat[:20], ""}, string(got))
	}
}

func TestKeyIsAvailableAfterTheBodyIsClosed(t *testing.T) {
	r, src := streamed(strings.NewReader(chat))
	is("u1:s1").check(t, userAndSession, r)
	require.NoError(t, r.Body.Close())
	assert.True(t, src.closed)
	_, err := r.Body.Read(make([]byte, 1))
	assert.ErrorIs(t, err, http.ErrBodyReadAfterClose)
	is("u1:s1").check(t, userAndSession, r)
}

// A proxy's transport does this when the client disconnects.
func TestBodyCanBeClosedDuringARead(t *testing.T) {
	body, w := io.Pipe()
	r := httptest.NewRequest(http.MethodPost, "/", body)
	go func() { // ends when the pipe is closed
		_, _ = io.WriteString(w, sized(2*keyfuncs.MaxBody))
	}()
	_, err := keyfuncs.JSON("user")(r)
	assertTooLarge(t, err, keyfuncs.MaxBody)
	var wg sync.WaitGroup
	wg.Go(func() { _, _ = io.Copy(io.Discard, r.Body) })
	wg.Go(func() { _ = r.Body.Close() })
	wg.Wait()
}

func BenchmarkJSON(b *testing.B) {
	body := []byte(sized(8 << 10))
	b.ReportAllocs()
	b.SetBytes(int64(len(body)))
	f := keyfuncs.JSON("user")
	for b.Loop() {
		r := &http.Request{Method: http.MethodPost, Body: io.NopCloser(bytes.NewReader(body))}
		if _, err := f(r); err != nil {
			b.Fatal(err)
		}
	}
}

func gzipped(text string) string {
	var out strings.Builder
	w := gzip.NewWriter(&out)
	_, _ = io.WriteString(w, text)
	_ = w.Close()
	return out.String()
}

func TestBodyEncodings(t *testing.T) {
	const doc, bom = `{"id":7}`, "\xef\xbb\xbf"
	for _, tt := range []struct{ name, contentType, encoding, body, err string }{
		{"byte order mark", "", "", bom + doc, ""},
		{"gzip", "", "gzip", gzipped(doc), ""},
		{"gzip with a mark", "", "GZIP", gzipped(bom + doc), ""},
		{"gzip form", urlencoded, "gzip", gzipped("id=7"), ""},
		{"already decompressed", "", "br", doc, ""},
		{"ASCII declared as Latin-1", "text/plain; charset=ISO-8859-1", "", doc, ""},
		{"truncated gzip", "", "gzip", gzipped(doc)[:20], "not valid gzip"},
		{"too large after decompression", "", "gzip", gzipped(sized(keyfuncs.MaxBody + 1)), "too large"},
		{"brotli", "", "br", "\x8b\x03\x80", `Content-Encoding "br"`},
		{"brotli form", urlencoded, "br", "\x8b\x03\x80", `Content-Encoding "br"`},
		{"Latin-1", "", "", "{\"id\":\"Jos\xe9\"}", "Latin-1"},
		{"declared charset", "application/json; charset=windows-1252", "", "{\"id\":\"Jos\xe9\"}", "windows-1252"},
		{"UTF-16", "", "", "\xff\xfe{\x00}\x00", "UTF-16"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := form("POST", tt.contentType, tt.body)
			r.Header.Set("Content-Encoding", tt.encoding)
			f := keyfuncs.JSON("id")
			if tt.contentType == urlencoded {
				f = keyfuncs.FormValue("id")
			}

			if key, err := f(r); tt.err != "" {
				require.ErrorContains(t, err, tt.err)
			} else {
				require.NoError(t, err)
				require.Equal(t, "7", key)
			}

			body, err := io.ReadAll(r.Body)
			require.NoError(t, err)
			require.Equal(t, tt.body, string(body))
		})
	}
}

// seen is the request as a handler sees it after the key function has run.
type seen struct {
	path, key, body, trailer string
	length                   int64
	encoding                 []string
	err                      error
}

// server runs f on each request. If f succeeds, the handler reads the body.
func server(t *testing.T, f keyfuncs.Func) (*httptest.Server, <-chan seen) {
	t.Helper()
	requests := make(chan seen, 100)
	srv := sitetest.Serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s := seen{path: r.URL.Path}
		defer func() { requests <- s }()
		defer r.Body.Close()

		r = r.WithContext(r.Context()) // The package documentation requires a copy.
		if s.key, s.err = f(r); s.err != nil {
			w.WriteHeader(http.StatusTeapot)
			return
		}

		body, err := io.ReadAll(r.Body)
		s.body, s.err, s.length, s.encoding, s.trailer = string(body), err, r.ContentLength, r.TransferEncoding, r.Trailer.Get("X-Sum")
	}), true)
	return srv, requests
}

// connect opens an HTTP/1.1 connection.
func connect(t *testing.T, srv *httptest.Server) (net.Conn, *bufio.Reader) {
	t.Helper()
	conn, err := tls.Dial("tcp", srv.Listener.Addr().String(), &tls.Config{InsecureSkipVerify: true})
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	require.NoError(t, conn.SetDeadline(time.Now().Add(20*time.Second)))
	return conn, bufio.NewReader(conn)
}

func status(t *testing.T, r *bufio.Reader) int {
	t.Helper()
	resp, err := http.ReadResponse(r, nil)
	require.NoError(t, err)
	_, err = io.Copy(io.Discard, resp.Body)
	require.NoError(t, err)
	return resp.StatusCode
}

func TestKeyFromAnHTTP2Body(t *testing.T) {
	srv, requests := server(t, userAndSession)
	resp, err := srv.Client().Post(srv.URL, "application/json", io.MultiReader(strings.NewReader(chat)))
	require.NoError(t, err)
	require.NoError(t, resp.Body.Close())
	require.Equal(t, 2, resp.ProtoMajor)
	got := <-requests
	assert.Equal(t, seen{path: "/", key: "u1:s1", body: chat, length: -1}, got)
}

func TestConnectionIsReusableAfterTheBodyIsRead(t *testing.T) {
	srv, requests := server(t, userAndSession)
	conn, r := connect(t, srv)
	for range 2 {
		_, err := fmt.Fprintf(conn, "POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%s", len(chat), chat)
		require.NoError(t, err)
		assert.Equal(t, 200, status(t, r))
		assert.Equal(t, seen{path: "/a", key: "u1:s1", body: chat, length: int64(len(chat))}, <-requests)
	}
}

func TestChunkedBodyKeepsItsTrailer(t *testing.T) {
	srv, requests := server(t, userAndSession)
	conn, r := connect(t, srv)
	for range 2 {
		_, err := fmt.Fprintf(conn, "POST /a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\nTrailer: X-Sum\r\n\r\na\r\n%s\r\n%x\r\n%s\r\n0\r\nX-Sum: 7\r\n\r\n",
			chat[:10], len(chat)-10, chat[10:])
		require.NoError(t, err)
		assert.Equal(t, 200, status(t, r))
		assert.Equal(t, seen{path: "/a", key: "u1:s1", body: chat, length: -1, encoding: []string{"chunked"}, trailer: "7"}, <-requests)
	}
}

func TestReadingTheBodySends100Continue(t *testing.T) {
	srv, requests := server(t, userAndSession)
	conn, r := connect(t, srv)
	for range 2 {
		_, err := fmt.Fprintf(conn, "POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\nExpect: 100-continue\r\n\r\n", len(chat))
		require.NoError(t, err)
		// The server sends 100 when the Func starts to read.
		require.Equal(t, 100, status(t, r))

		_, err = io.WriteString(conn, chat)
		require.NoError(t, err)
		assert.Equal(t, 200, status(t, r))
		assert.Equal(t, chat, (<-requests).body)
	}
}

func TestDeclaredOversizedBodyIsRejectedWithout100Continue(t *testing.T) {
	srv, requests := server(t, userAndSession)
	conn, r := connect(t, srv)
	_, err := fmt.Fprintf(conn, "POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\nExpect: 100-continue\r\n\r\n", keyfuncs.MaxBody+1)
	require.NoError(t, err)
	assert.Equal(t, http.StatusTeapot, status(t, r))
	assertTooLarge(t, (<-requests).err, keyfuncs.MaxBody)
}

// Otherwise a client could smuggle a request in a body that the handler closes early.
func TestUnreadBodyIsNotParsedAsTheNextRequest(t *testing.T) {
	smuggled := strings.Repeat("GET /smuggled HTTP/1.1\r\nHost: x\r\n\r\n", 3*keyfuncs.MaxBody/35)
	for name, body := range map[string]string{
		"too large":    fmt.Sprintf("%x\r\n%s\r\n0\r\n\r\n", len(smuggled), smuggled),
		"broken chunk": "1\r\n{\r\nzz\r\n" + smuggled[:1<<12],
	} {
		t.Run(name, func(t *testing.T) {
			srv, requests := server(t, userAndSession)
			conn, r := connect(t, srv)

			go func() { // ends with the connection
				_, _ = io.WriteString(conn, "POST /first HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"+body)
			}()
			assert.Equal(t, http.StatusTeapot, status(t, r))
			assert.Equal(t, "/first", (<-requests).path)

			_, err := http.ReadResponse(r, nil)
			require.Error(t, err, "the server sent a second response")
			srv.Close()
			assert.Empty(t, requests)
		})
	}
}

func TestDisconnectDuringTheUploadGivesNoKey(t *testing.T) {
	srv, requests := server(t, userAndSession)
	conn, _ := connect(t, srv)
	_, err := fmt.Fprintf(conn, "POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%s", len(chat), chat[:20])
	require.NoError(t, err)
	require.NoError(t, conn.Close())
	got := <-requests
	assert.ErrorIs(t, got.err, io.ErrUnexpectedEOF)
	assert.Empty(t, got.key)
}
