package ginlock_test

import (
	"compress/gzip"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// A probingHandler calls probe to record the state of gin's writer.
type probingHandler func(c *gin.Context, probe func())

// WithJoin must make no difference to the handler, to outer middleware or to any client.
func TestSharedWriterBehavesLikeGinsWriter(t *testing.T) {
	file := filepath.Join(t.TempDir(), "file.txt")
	require.NoError(t, os.WriteFile(file, []byte(strings.Repeat("0123456789", 1000)), 0o600))
	modified := time.Date(2020, 1, 2, 3, 4, 5, 0, time.UTC)
	large := strings.Repeat("0123456789abcdef", 8<<10)

	tests := []struct {
		name   string
		method string
		h      probingHandler
	}{
		{"JSON", "POST", func(c *gin.Context, probe func()) { c.JSON(201, gin.H{"a": 1}) }},
		{"JSON/HEAD", "HEAD", func(c *gin.Context, probe func()) { c.JSON(201, gin.H{"a": 1}) }},
		{"String", "POST", func(c *gin.Context, probe func()) { c.String(418, "short %s", "and stout") }},
		{"String/empty", "POST", func(c *gin.Context, probe func()) { c.String(200, "") }},
		{"String/204", "POST", func(c *gin.Context, probe func()) { c.String(204, "no body") }},
		{"Data", "POST", func(c *gin.Context, probe func()) { c.Data(200, "application/x-test", []byte{0, 1, 2}) }},
		{"Data/large", "POST", func(c *gin.Context, probe func()) { c.Data(200, "text/plain", []byte(large)) }},
		{"DataFromReader", "GET", func(c *gin.Context, probe func()) {
			c.DataFromReader(200, 5, "text/plain", strings.NewReader("12345"), map[string]string{"X-Extra": "1"})
		}},
		{"SSEvent", "POST", func(c *gin.Context, probe func()) {
			for i := range 3 {
				c.SSEvent("token", i)
				probe()
				c.Writer.Flush()
			}
		}},
		{"Stream", "POST", func(c *gin.Context, probe func()) {
			i := 0
			c.Stream(func(w io.Writer) bool {
				fmt.Fprintf(w, "%d\n", i)
				probe()
				i++
				return i < 5
			})
		}},
		{"Status", "POST", func(c *gin.Context, probe func()) { c.Status(202) }},
		{"Status/204", "POST", func(c *gin.Context, probe func()) { c.Status(204) }},
		{"Status/body", "POST", func(c *gin.Context, probe func()) { c.Status(202); probe(); fmt.Fprint(c.Writer, "x") }},
		{"Status/-1", "POST", func(c *gin.Context, probe func()) { c.Status(202); c.JSON(-1, 1) }},
		{"AbortWithStatus", "POST", func(c *gin.Context, probe func()) { c.AbortWithStatus(403); probe() }},
		{"AbortWithStatusJSON", "POST", func(c *gin.Context, probe func()) { c.AbortWithStatusJSON(422, gin.H{"bad": true}) }},
		{"File", "GET", func(c *gin.Context, probe func()) { c.File(file) }},
		{"File/HEAD", "HEAD", func(c *gin.Context, probe func()) { c.File(file) }},
		{"File/none", "GET", func(c *gin.Context, probe func()) { c.File(file + ".not") }},
		{"FileAttachment", "GET", func(c *gin.Context, probe func()) { c.FileAttachment(file, "a b.txt") }},
		{"ServeContent", "GET", func(c *gin.Context, probe func()) {
			http.ServeContent(c.Writer, c.Request, "x.txt", modified, strings.NewReader(large))
		}},
		{"Redirect/GET", "GET", func(c *gin.Context, probe func()) { c.Redirect(302, "/elsewhere") }},
		{"Redirect/POST", "POST", func(c *gin.Context, probe func()) { c.Redirect(303, "/elsewhere") }},
		{"header only", "POST", func(c *gin.Context, probe func()) { c.Header("X-Only", "1"); c.Status(200) }},
		{"header twice", "POST", func(c *gin.Context, probe func()) {
			c.Writer.Header().Add("X-Twice", "1")
			c.Writer.Header().Add("X-Twice", "2")
			c.Status(200)
		}},
		{"header of outer middleware", "POST", func(c *gin.Context, probe func()) {
			c.Header("X-Outer", "") // gin deletes it
			c.Writer.Header().Add("X-Added", "inner")
			c.String(200, "x")
		}},
		{"WriteHeaderNow", "POST", func(c *gin.Context, probe func()) { c.Status(202); c.Writer.WriteHeaderNow(); probe() }},
		{"WriteHeaderNow/204", "POST", func(c *gin.Context, probe func()) { c.Status(204); c.Writer.WriteHeaderNow() }},
		{"WriteHeaderNow/header too late", "POST", func(c *gin.Context, probe func()) {
			c.Header("X-First", "1")
			c.Writer.WriteHeaderNow()
			c.Header("X-Late", "1")
			c.Header("X-First", "2")
			c.String(500, "too late")
		}},
		{"WriteHeaderNow/header too late, no body", "POST", func(c *gin.Context, probe func()) {
			c.AbortWithStatus(401)
			c.Header("X-Late", "1")
		}},
		{"WriteHeader/after a body", "POST", func(c *gin.Context, probe func()) {
			c.String(200, "first")
			c.Writer.WriteHeader(500)
			probe()
			c.String(404, "second")
		}},
		{"WriteHeader/0 and negative", "POST", func(c *gin.Context, probe func()) {
			c.Writer.WriteHeader(0)
			c.Writer.WriteHeader(-1)
			probe()
			c.Writer.WriteString("x")
		}},
		{"Write/nothing", "POST", func(c *gin.Context, probe func()) {
			n, err := c.Writer.Write(nil)
			assert.Zero(t, n)
			assert.NoError(t, err)
		}},
		{"Write/204", "POST", func(c *gin.Context, probe func()) {
			c.Status(204)
			n, err := c.Writer.Write([]byte("x"))
			assert.Zero(t, n)
			assert.ErrorIs(t, err, http.ErrBodyNotAllowed)
		}},
		{"WriteString", "POST", func(c *gin.Context, probe func()) { c.Writer.WriteString("x"); probe(); c.Writer.WriteString("yz") }},
		{"Flush", "POST", func(c *gin.Context, probe func()) { c.Writer.Flush(); probe() }},
		{"Flush/status", "POST", func(c *gin.Context, probe func()) { c.Status(202); c.Writer.Flush(); probe(); c.String(404, "x") }},
		{"Flush/controller", "POST", func(c *gin.Context, probe func()) {
			assert.NoError(t, http.NewResponseController(c.Writer).Flush())
			probe()
		}},
		{"deadlines", "POST", func(c *gin.Context, probe func()) {
			assert.NoError(t, http.NewResponseController(c.Writer).SetWriteDeadline(time.Now().Add(time.Minute)))
			assert.NoError(t, http.NewResponseController(c.Writer).SetReadDeadline(time.Time{}))
			c.String(200, "x")
		}},
		{"trailer", "POST", func(c *gin.Context, probe func()) {
			c.Header("Trailer", "X-After")
			c.String(200, "x")
			c.Writer.Flush()
			c.Header("X-After", "1")
		}},
		{"103 set", "POST", func(c *gin.Context, probe func()) { c.Status(103); probe(); c.String(201, "x") }},
		{"103 only", "POST", func(c *gin.Context, probe func()) { c.Status(103); probe() }},
		{"103 written", "POST", func(c *gin.Context, probe func()) {
			c.Header("Link", "</a>")
			c.Status(103)
			c.Writer.WriteHeaderNow()
			probe()
			c.String(201, "x")
		}},
		{"103 written only", "POST", func(c *gin.Context, probe func()) { c.Status(103); c.Writer.WriteHeaderNow() }},
		{"error after a body", "POST", func(c *gin.Context, probe func()) { c.String(400, "bad"); _ = c.Error(io.EOF) }},
		{"CloseNotify", "POST", func(c *gin.Context, probe func()) {
			select {
			case <-c.Writer.CloseNotify():
				c.String(500, "gone")
			default:
				c.String(200, "there")
			}
		}},
		{"Pusher", "GET", func(c *gin.Context, probe func()) { c.String(200, "%t", c.Writer.Pusher() != nil) }},
	}

	for _, tt := range tests {
		for _, p := range protocols {
			t.Run(tt.name+"/"+p.name, func(t *testing.T) {
				alone, inner, outer := serveProbed(t, p.http2, 1, tt.method, ginlock.New(memlock.New(), user), tt.h)
				require.NoError(t, alone[0].Err)

				const n = 3
				answers, sharedInner, sharedOuter := serveProbed(t, p.http2, n, tt.method, joining(), tt.h)
				requireRoles(t, answers)
				for i, got := range answers {
					require.Equal(t, summarize(alone[0]), summarize(got), i)
					if i == 0 {
						require.Equal(t, outer["0"], sharedOuter["0"])
						continue
					}
					f := sharedOuter[fmt.Sprint(i)] // A follower's size can be -1 instead of 0 if there is no body.
					require.Equal(t, got.StatusCode, f.status)
					require.Equal(t, max(outer["0"].size, 0), max(f.size, 0))
				}
				require.Equal(t, inner, sharedInner)
			})
		}
	}
}

// summarize returns the parts of a response that must not depend on its request.
func summarize(a sitetest.Answer) []any {
	header := a.Header.Clone()
	for _, name := range []string{"Date", middleware.RoleHeader, "X-Accel-Buffering", "X-Own"} {
		header.Del(name)
	}
	return []any{a.StatusCode, header, a.ContentLength, a.Text, a.Trailer}
}

// state is the progress that a gin.ResponseWriter reports.
type state struct {
	status, size int
	written      bool
}

func stateOf(w gin.ResponseWriter) state { return state{w.Status(), w.Size(), w.Written()} }

// serveProbed sends n equal, concurrent requests. inner has the states before, during and after the
// handler. outer has the state that outer middleware saw at the end, by request ID.
func serveProbed(t *testing.T, http2 bool, n int, method string, guard gin.HandlerFunc, h probingHandler) (answers []sitetest.Answer, inner []state, outer map[string]state) {
	t.Helper()
	g := newGate()
	var mu sync.Mutex
	outer = make(map[string]state)
	router := gin.New()
	router.Use(func(c *gin.Context) {
		id := c.GetHeader("X-Request-Id")
		c.Header("X-Own", id)
		c.Header("X-Outer", "1")
		c.Header("X-Added", "outer")
		w := c.Writer
		c.Next()
		assert.Same(t, w, c.Writer)
		mu.Lock()
		defer mu.Unlock()
		outer[id] = stateOf(c.Writer)
	}, guard, g.pass)

	router.Handle(method, "/", func(c *gin.Context) {
		probe := func() { inner = append(inner, stateOf(c.Writer)) }
		probe()
		h(c, probe)
		probe()
	})
	srv := sitetest.Serve(t, router, http2)

	answers = sendTogether(t, srv, g, n, method)
	srv.Close() // waits for the outer middleware
	require.EqualValues(t, 1, g.runs.Load())
	return answers, inner, outer
}

// compressed is a typical writer of compression middleware.
type compressed struct {
	gin.ResponseWriter
	zip *gzip.Writer
}

func (w *compressed) Write(p []byte) (int, error) {
	w.Header().Del("Content-Length")
	return w.zip.Write(p)
}

func (w *compressed) WriteString(s string) (int, error) { return w.Write([]byte(s)) }

func (w *compressed) Flush() {
	_ = w.zip.Flush()
	w.ResponseWriter.Flush()
}

// compress replaces gin's writer. If restore is true, it restores the writer afterwards.
func compress(restore bool) gin.HandlerFunc {
	return func(c *gin.Context) {
		before := c.Writer
		w := &compressed{before, gzip.NewWriter(before)}
		c.Header("Content-Encoding", "gzip")
		c.Header("Vary", "Accept-Encoding")
		c.Writer = w
		c.Next()
		if restore {
			c.Writer = before
		}
		_ = w.zip.Close()
	}
}

// unzip returns the decompressed body.
func unzip(t *testing.T, a sitetest.Answer) string {
	t.Helper()
	require.NoError(t, a.Err)
	require.Equal(t, []string{"gzip"}, a.Header["Content-Encoding"])
	z, err := gzip.NewReader(strings.NewReader(a.Text))
	require.NoError(t, err)
	text, err := io.ReadAll(z)
	require.NoError(t, err)
	return string(text)
}

// Outer middleware, inner middleware and the handler itself can replace gin's writer.
func TestJoinWorksWithReplacedWriters(t *testing.T) {
	large := strings.Repeat("0123456789abcdef", 8<<10)
	handlers := []struct {
		name string
		h    gin.HandlerFunc
		want string
	}{
		{"JSON", func(c *gin.Context) { c.JSON(http.StatusCreated, gin.H{"a": 1}) }, `{"a":1}`},
		{"String/large", func(c *gin.Context) { c.String(http.StatusCreated, large) }, large},
		{"stream", func(c *gin.Context) {
			c.Status(http.StatusCreated)
			for i := range 5 {
				fmt.Fprint(c.Writer, i)
				c.Writer.Flush()
			}
		}, "01234"},
		{"replaced between writes", func(c *gin.Context) {
			c.String(http.StatusCreated, "a")
			w := c.Writer
			c.Writer = &struct{ gin.ResponseWriter }{w}
			c.String(http.StatusOK, "b")
			c.Writer = w
			c.String(http.StatusOK, "c")
		}, "abc"},
		{"copied context", func(c *gin.Context) {
			copied := c.Copy() // before anything is written
			c.String(http.StatusCreated, copied.GetHeader("X-User-ID"))
		}, "u1"},
	}

	positions := []struct {
		name            string
		outside, inside bool
		restore         bool
	}{
		{"outside", true, false, true},
		{"outside, not restored", true, false, false},
		{"inside", false, true, true},
		{"inside, not restored", false, true, false},
	}

	for _, tt := range handlers {
		for _, position := range positions {
			for _, p := range protocols {
				t.Run(tt.name+"/"+position.name+"/"+p.name, func(t *testing.T) {
					g := newGate()
					var mu sync.Mutex
					var sizes []int
					router := gin.New()
					router.Use(func(c *gin.Context) {
						w := c.Writer
						c.Next()
						if position.inside || position.restore {
							assert.Same(t, w, c.Writer)
						}
						mu.Lock()
						defer mu.Unlock()
						assert.Equal(t, http.StatusCreated, w.Status())
						assert.True(t, w.Written())
						sizes = append(sizes, w.Size())
					})

					if position.outside {
						router.Use(compress(position.restore))
					}
					router.Use(joining(), g.pass)
					if position.inside {
						router.Use(compress(position.restore))
					}
					router.POST("/", tt.h)
					srv := sitetest.Serve(t, router, p.http2)

					answers := sendTogether(t, srv, g, 3, "POST", sitetest.Set("Accept-Encoding", "gzip"))
					srv.Close()
					requireRoles(t, answers)
					require.EqualValues(t, 1, g.runs.Load())

					lengths := make([]int, len(answers))
					for i, a := range answers {
						require.Equal(t, http.StatusCreated, a.StatusCode)
						require.Equal(t, tt.want, unzip(t, a))
						lengths[i] = len(a.Text)
					}
					require.ElementsMatch(t, lengths, sizes)
				})
			}
		}
	}
}

// gin.Recovery must not get the writer that the handler has installed.
func TestPanicRestoresTheReplacedWriter(t *testing.T) {
	g := newGate()
	router := gin.New()
	router.POST("/", func(c *gin.Context) {
		w := c.Writer
		defer func() { assert.Same(t, w, c.Writer) }()
		c.Next()
	}, gin.Recovery(), joining(), g.pass, func(c *gin.Context) {
		c.Writer = &struct{ gin.ResponseWriter }{c.Writer}
		panic("swapped")
	})
	srv := sitetest.Serve(t, router, false)

	for _, a := range sendTogether(t, srv, g, 3, "POST") {
		require.NoError(t, a.Err)
		require.Equal(t, http.StatusInternalServerError, a.StatusCode)
	}
}
