package examples_test

import (
	"bytes"
	"errors"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

func TestMain(m *testing.M) {
	gin.SetMode(gin.TestMode)
	m.Run()
	chromium.Close()
}

// A site is two pods of the chat guide behind a proxy, with a model that the test controls.
type site struct {
	t     *testing.T
	page  string // URL of the page under test
	redis *redistest.Server
	pods  [2]pod
	calls chan modelCall

	modelFailure atomic.Pointer[modelError] // response to every call, or nil
	nextFailure  atomic.Pointer[modelError] // response to the next call only, or nil
	fixedAnswer  atomic.Pointer[string]     // answer to every valid call, or nil
	earlyHeader  atomic.Bool                // whether the model sends its header before the first word
	allowsRetry  atomic.Bool                // whether the SDK can repeat a call after an error

	proxy          *httptest.Server
	routes         *http.ServeMux
	moves          atomic.Int32 // selects the pod
	posts, streams atomic.Int32 // requests to the message and stream routes
	serving        atomic.Int32 // requests that the proxy is serving
	offline        atomic.Bool
	noPods         atomic.Bool            // whether the proxy responds with its error page
	cutAfter       atomic.Pointer[string] // bytes after which the proxy aborts one response
}

func startSite(t *testing.T, path string, bundle []byte) *site {
	s := &site{t: t, redis: redistest.Start(t), calls: make(chan modelCall, 8), routes: http.NewServeMux()}
	model := serve(t, http.HandlerFunc(s.serveModel))
	for i := range s.pods {
		s.pods[i] = startPod(t, buildExample(t, "chat"), "REDIS_ADDR="+s.redis.Addr(), "OPENAI_BASE_URL="+model.URL, "OPENAI_API_KEY=test")
	}

	s.routes.HandleFunc("/usechat", func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `<!doctype html><link rel="stylesheet" href="/chat.css"><div id="root"></div><script type="module" src="/app.js"></script>`)
	})
	s.routes.HandleFunc("/app.js", func(w http.ResponseWriter, r *http.Request) {
		http.ServeContent(w, r, "app.js", time.Time{}, bytes.NewReader(bundle))
	})
	s.routes.Handle("/", &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) {
			r.SetURL(&url.URL{Scheme: "http", Host: s.pods[s.moves.Load()%2].addr})
		},
		ModifyResponse: func(resp *http.Response) error {
			resp.Body = &cuttingBody{ReadCloser: resp.Body, after: &s.cutAfter}
			return nil
		},
		Transport: sitetest.BufferRequests(http.DefaultTransport),
		ErrorLog:  log.New(io.Discard, "", 0),
	})

	s.proxy = serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case s.offline.Load():
			panic(http.ErrAbortHandler)
		case s.noPods.Load():
			w.WriteHeader(http.StatusBadGateway)
			_, _ = io.WriteString(w, "<html><h1>502 Bad Gateway</h1></html>")
			return
		case strings.HasSuffix(r.URL.Path, "/stream"):
			s.streams.Add(1)
		case r.Method == http.MethodPost:
			s.posts.Add(1)
		}

		s.serving.Add(1)
		defer s.serving.Add(-1)
		s.routes.ServeHTTP(w, r)
	}))

	s.page = s.proxy.URL + path
	t.Cleanup(func() { assert.Empty(t, s.calls, "the model was called too often") })
	return s
}

func serve(t *testing.T, h http.Handler) *httptest.Server {
	srv := httptest.NewServer(h)
	t.Cleanup(func() {
		_ = srv.Config.Close()
		srv.Close()
	})
	return srv
}

func (s *site) switchPod() { s.moves.Add(1) }

func (s *site) until(condition func() bool) {
	s.t.Helper()
	require.Eventually(s.t, condition, 30*time.Second, 10*time.Millisecond)
}

func (s *site) untilKeysHeld(n int) {
	s.t.Helper()
	s.until(func() bool { return len(s.redis.Keys("reqlock:*:lock")) == n })
}

// goOffline drops all connections for at least three seconds, and calls f during that time.
func (s *site) goOffline(f func()) {
	s.offline.Store(true)
	s.proxy.CloseClientConnections()
	s.switchPod()
	end := time.After(3 * time.Second)
	f()
	<-end
	s.offline.Store(false)
}

// A cuttingBody fails once it has returned the text in the field after.
type cuttingBody struct {
	io.ReadCloser
	after *atomic.Pointer[string]
	cut   bool
}

func (b *cuttingBody) Read(p []byte) (int, error) {
	if b.cut {
		time.Sleep(100 * time.Millisecond) // Chromium discards unread bytes after an error.
		return 0, errors.New("cut")
	}

	n, err := b.ReadCloser.Read(p)
	if after := b.after.Load(); after != nil {
		if i := bytes.Index(p[:n], []byte(*after)); i >= 0 {
			b.after.Store(nil)
			b.cut = true
			return i + len(*after), nil
		}
	}
	return n, err
}

// bundleUseChat builds the React page around the guide's chat.js. Without --minify, esbuild selects React's
// development build, in which StrictMode runs each effect twice. The banner silences React's hint about its tools.
func bundleUseChat(t *testing.T) []byte {
	modules := absolute(t, examplePath("chat/react/node_modules"))
	if _, err := os.Stat(modules); err != nil {
		testkit.Missing(t, "the npm packages are not installed: run npm ci in examples/chat/react")
	}
	cmd := exec.Command(modules+"/.bin/esbuild", "testdata/usechat.jsx", "--bundle", "--format=esm", "--jsx=automatic",
		"--banner:js=window.__REACT_DEVTOOLS_GLOBAL_HOOK__ = { isDisabled: true };")
	cmd.Env = append(os.Environ(), "NODE_PATH="+modules)
	cmd.Stderr = t.Output()
	bundle, err := cmd.Output()
	require.NoError(t, err)
	return bundle
}

func (s *site) open(chat string) tab {
	b := tab{s.t, chromium.Tab(s.t)}
	b.do(chromedp.Navigate(s.page + "?chat=" + chat))
	return b
}
