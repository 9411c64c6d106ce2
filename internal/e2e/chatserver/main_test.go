package chatserver

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
	"github.com/reqlock/reqlock/examples/chatserver/demomodel"
	"github.com/reqlock/reqlock/examples/chatserver/page"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// A pod is a running chat server.
type pod struct {
	*proctest.Process // nil if the server runs in the test's process
	url               string
}

func startPod(t *testing.T, args ...string) *pod {
	t.Helper()
	binary := proctest.Build(t, "github.com/reqlock/reqlock/examples/chatserver")
	p := proctest.Start(t, exec.Command(binary, append([]string{"-listen", "127.0.0.1:0", "-model-delay", "30ms"}, args...)...))
	_, url, _ := strings.Cut(p.WaitFor("chatserver: open "), "open ")
	return &pod{Process: p, url: strings.TrimSuffix(url, "/")}
}

// killAndKeepPort kills the pod and drops later requests to its port. Otherwise a
// reconnecting page could reach the server of another test there.
func (p *pod) killAndKeepPort(t *testing.T) {
	t.Helper()
	p.Kill()
	l, err := net.Listen("tcp", strings.TrimPrefix(p.url, "http://"))
	require.NoError(t, err)
	srv := &http.Server{Handler: http.HandlerFunc(func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) })}
	go func() { _ = srv.Serve(l) }()
	t.Cleanup(func() { _ = srv.Close() })
}

// metric returns the value of a metric for the guarded route, or 0 before that route's first request.
func (p *pod) metric(t *testing.T, name string) int {
	t.Helper()
	resp, err := http.Get(p.url + "/metrics")
	require.NoError(t, err)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	require.NoError(t, err)

	_, rest, found := strings.Cut(string(text), name+`{route="/v1/chat/completions"} `)
	if !found {
		return 0
	}
	value, _, _ := strings.Cut(rest, "\n")
	n, err := strconv.Atoi(value)
	require.NoError(t, err)
	return n
}

func serveTest(t *testing.T, h http.Handler) (url string) {
	t.Helper()
	srv := httptest.NewServer(h)
	t.Cleanup(func() {
		srv.CloseClientConnections()
		srv.Close()
	})
	return srv.URL
}

// serveParts serves the page and the demo model without the chat server's main
// package, for set-ups that its flags cannot express. It has no stop route.
func serveParts(t *testing.T, demo *page.Page, model demomodel.Model, limits ...quota.Limit) *pod {
	t.Helper()
	user := keyfuncs.Header(chatapi.UserHeader)
	budget := quota.New(nil, user, func(*http.Request) []quota.Limit { return limits })
	guard := httplock.New(memlock.New(), user, middleware.WithQuota(budget), middleware.WithJoin(join.New(nil)), middleware.WithDeny(middleware.OpenAIErrors))

	mux := http.NewServeMux()
	mux.Handle("/", demo)
	mux.HandleFunc("/v1/models", model.Models)
	mux.Handle("/v1/chat/completions", guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		assert.NoError(t, err)
		model.Complete(w, r, body)
	})))
	return &pod{url: serveTest(t, mux)}
}

// startManualModel starts an upstream that sends a channel on runs for each
// request. It streams the tokens from that channel until the channel is closed.
func startManualModel(t *testing.T) (url string, runs <-chan chan<- string) {
	started := make(chan chan<- string, 8)
	return serveTest(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet {
			demomodel.Model{}.Models(w, r)
			return
		}

		body, _ := io.ReadAll(r.Body)
		tokens := make(chan string, 8)
		started <- tokens
		if !gjson.GetBytes(body, "stream").Bool() {
			<-r.Context().Done()
			return
		}

		events := chatapi.StartStream(w)
		for {
			select {
			case token, more := <-tokens:
				if !more {
					events.Send(json.RawMessage(`{"id":"a","choices":[{"delta":{},"finish_reason":"stop"}]}`))
					events.Done()
					return
				}
				events.Send(json.RawMessage(`{"id":"a","choices":[{"delta":{"content":"` + token + `"}}]}`))
			case <-r.Context().Done():
				return
			}
		}
	})), started
}

func receive[T any](t *testing.T, from <-chan T) (v T) {
	t.Helper()
	select {
	case v = <-from:
	case <-time.After(20 * time.Second):
		t.Fatal("timed out")
	}
	return v
}

func TestMain(m *testing.M) {
	// The chat server must be built in its own module, which lists its dependencies.
	if err := os.Chdir("../../.."); err != nil {
		log.Fatal(err)
	}
	gin.SetMode(gin.TestMode)
	m.Run()
	chromium.Close()
}

// A browser is a Chromium tab.
type browser struct {
	t   *testing.T
	ctx context.Context
}

// openPage opens the demo page in a new tab.
func openPage(t *testing.T, p *pod) *browser {
	t.Helper()
	b := openTab(t)
	b.load(p)
	return b
}

func openTab(t *testing.T) *browser { return &browser{t, chromium.Tab(t)} }

func (b *browser) load(p *pod) {
	b.t.Helper()
	b.do(chromedp.Navigate(p.url + "/"))
	b.until(`document.querySelectorAll("#models option").length > 0`)
}

// seen records whether an expression is true after any later change to the page.
// It returns an expression for the result. Polling could miss a short-lived state.
func (b *browser) seen(expression string) string {
	b.t.Helper()
	b.until(`(new MutationObserver(() => { window.seen ||= ` + expression + ` }).observe(document, { subtree: true, childList: true, attributes: true }), true)`)
	return `window.seen === true`
}

func (b *browser) do(steps ...chromedp.Action[chromedp.Void]) {
	b.t.Helper()
	require.NoError(b.t, chromedp.Do(b.ctx, steps...))
}

// until waits until a JavaScript expression is true.
func (b *browser) until(expression string) {
	b.t.Helper()
	_, err := chromedp.Run(b.ctx, chromium.Poll[bool](expression))
	require.NoError(b.t, err, expression)
}

// texts returns the text of each element that matches selector.
func (b *browser) texts(selector string) []string {
	b.t.Helper()
	texts, err := chromedp.Run(b.ctx, chromedp.Evaluate[[]string](`[...document.querySelectorAll("`+selector+`")].map((e) => e.textContent)`))
	require.NoError(b.t, err)
	return texts
}

func (b *browser) say(text string) {
	b.t.Helper()
	b.until(fmt.Sprintf(`(document.querySelector("#text").value = %q, true)`, text)) // faster than typing
	b.do(chromedp.SendKeys(chromedp.CSS("#text"), "\r"))
}

func (b *browser) click(selector string) {
	b.t.Helper()
	b.do(chromedp.Click(chromedp.CSS(selector)))
}

// follow clicks an element and waits until the next page has loaded.
func (b *browser) follow(selector string) {
	b.t.Helper()
	_, err := chromedp.RunResponse(b.ctx, chromedp.Click(chromedp.CSS(selector)))
	require.NoError(b.t, err)
}

// screenshot saves an image of the page, which go test -artifacts keeps.
func (b *browser) screenshot(name string) {
	b.t.Helper()
	png, err := chromedp.Run(b.ctx, chromedp.CaptureScreenshot())
	require.NoError(b.t, err)
	require.NoError(b.t, os.WriteFile(filepath.Join(b.t.ArtifactDir(), name), png, 0o644))
}

func parallel(t *testing.T) { chromium.Parallel(t) }
