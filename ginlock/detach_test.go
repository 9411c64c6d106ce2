package ginlock_test

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// A download is a response whose client leaves after the first part. The response is long enough
// that the writes to the connection fail.
type download struct {
	left     chan struct{} // closed when the server has noticed the disconnect
	finished chan struct{} // receives a value when a handler has written all parts
}

const downloadParts = 64

var downloadPart = strings.Repeat("x", 8<<10)

func (d *download) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	rc := http.NewResponseController(w)
	for range downloadParts {
		deadlineErr := rc.SetWriteDeadline(time.Now().Add(time.Minute))
		_, writeErr := io.WriteString(w, downloadPart)
		flushErr := rc.Flush()
		if errors.Join(deadlineErr, writeErr, flushErr, r.Context().Err()) != nil {
			return
		}
		<-d.left
	}
	d.finished <- struct{}{}
}

func (d *download) stream(c *gin.Context) {
	written := 0
	stopped := c.Stream(func(w io.Writer) bool {
		if written > 0 {
			<-d.left
		}
		_, err := io.WriteString(w, downloadPart)
		written++
		return err == nil && written < downloadParts
	})

	if !stopped && written == downloadParts {
		d.finished <- struct{}{}
	}
}

// proxy relays the download from another server.
func (d *download) proxy(t *testing.T) http.HandlerFunc {
	upstream := sitetest.Serve(t, &download{left: d.left, finished: make(chan struct{}, 2)}, false)
	target, err := url.Parse(upstream.URL)
	require.NoError(t, err)
	proxy := httputil.NewSingleHostReverseProxy(target)
	proxy.Transport = upstream.Client().Transport

	return func(w http.ResponseWriter, r *http.Request) {
		proxy.ServeHTTP(w, r) // panics unless it has relayed the whole response
		d.finished <- struct{}{}
	}
}

// routes returns each way to write the download behind g.
func (d *download) routes(t *testing.T, g *middleware.Guard) http.Handler {
	proxy := d.proxy(t)

	router := gin.New()
	router.Use(ginlock.Wrap(g))
	router.POST("/gin/write", gin.WrapH(d))
	router.POST("/gin/stream", d.stream)
	router.POST("/gin/proxy", gin.WrapH(proxy))

	mux := http.NewServeMux()
	mux.Handle("/gin/", router)
	mux.Handle("/http/write", httplock.Wrap(g)(d))
	mux.Handle("/http/proxy", httplock.Wrap(g)(proxy))
	return mux
}

func TestDetachedHandlerWritesAfterADisconnect(t *testing.T) {
	for _, p := range protocols {
		for _, path := range []string{"/gin/write", "/gin/stream", "/gin/proxy", "/http/write", "/http/proxy"} {
			for _, feature := range []string{"lock", "join", "replay"} {
				t.Run(p.name+path+"/"+feature, func(t *testing.T) { testWritesAfterDisconnect(t, p.http2, path, feature) })
			}
		}
	}
}

func testWritesAfterDisconnect(t *testing.T, http2 bool, path, feature string) {
	opts := []middleware.Option{middleware.WithDetach(time.Minute)}
	switch feature {
	case "join":
		opts = append(opts, middleware.WithJoin(join.New(nil)))
	case "replay":
		opts = append(opts, middleware.WithReplay(replay.New(nil, time.Minute, replay.WithUnkeyed(time.Minute))))
	}
	g, err := middleware.NewGuard(memlock.New(), user, opts...)
	require.NoError(t, err)

	d := &download{left: make(chan struct{}), finished: make(chan struct{}, 2)}
	routes := d.routes(t, g)
	noteDisconnect := sync.OnceFunc(func() { close(d.left) })
	srv := sitetest.Serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		context.AfterFunc(r.Context(), noteDisconnect)
		routes.ServeHTTP(w, r)
	}), http2)

	client, disconnect := context.WithCancel(t.Context())
	first, err := srv.Client().Do(request(t, http.MethodPost, srv.URL+path, "", sitetest.Context(client)))
	disconnect()
	require.NoError(t, err)
	defer first.Body.Close()
	receive(t, d.finished, "the end of the download")

	if feature == "replay" {
		retry := send(t, srv, http.MethodPost, sitetest.Path(path))
		require.NoError(t, retry.Err)
		assert.Equal(t, downloadParts*len(downloadPart), len(retry.Text))
		assert.Empty(t, d.finished, "the retry ran the handler")
	}
}

func TestDetachAbortsAResponseThatOuterMiddlewareBeganBeforeAPanic(t *testing.T) {
	begin := func(c *gin.Context) {
		c.String(http.StatusOK, "first part")
		c.Writer.Flush()
	}
	guard := ginlock.New(memlock.New(), user, middleware.WithDetach(time.Minute))
	router := gin.New()
	router.POST("/", gin.Recovery(), begin, guard, func(*gin.Context) { panic("broken") })

	assert.Error(t, send(t, sitetest.Serve(t, router, false), http.MethodPost).Err)
}
