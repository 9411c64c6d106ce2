package agent_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	cdppage "github.com/chromedp/cdproto/page"
	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

// A visit is a page, and all that serves it. The page's user is ann.
type visit struct {
	page
	chat    *chat
	pod     *pod
	gateway *gateway
	address *redistest.Proxy // the pod's address of Redis, which stays after a failover
}

// newVisit makes t parallel.
func newVisit(t *testing.T, changes ...string) visit {
	chromium.Parallel(t)
	return visitSite(t, newSiteOf(t, build(t, changes...)))
}

func visitSite(t *testing.T, s *site) visit {
	address := redistest.NewProxy(t, s.redis.Addr())
	s.redisAddr = address.Addr()
	p := s.startPod()
	g := startGateway(t, p)
	return visit{openPage(t, g.addr), s.chat("ann"), p, g, address}
}

// detachReplica starts a replica that misses all later writes. After the master's death, promote moves the pod to it.
func (v visit) detachReplica() (promote func()) {
	t, master := v.t, v.chat.redis
	require.NoError(t, master.Client().ConfigSet(t.Context(), "repl-diskless-sync-delay", "0").Err())
	replication := redistest.NewProxy(t, master.Addr())
	replica := redistest.Start(t, "replicaof "+strings.Replace(replication.Addr(), ":", " ", 1))

	mark := rand.Text()
	require.NoError(t, master.Client().Set(t.Context(), mark, 1, 0).Err())
	eventually(t, "the replica has all writes", func() bool { return replica.Client().Exists(t.Context(), mark).Val() == 1 })
	replication.BlackHole(true)

	return func() {
		require.NoError(t, replica.Client().Do(t.Context(), "REPLICAOF", "NO", "ONE").Err())
		v.chat.redis = replica
		v.address.MoveTo(replica.Addr())
	}
}

// loseQueuedMessage lets the log lose ann/b behind an approval. The page can read the chat again after unblock.
func (v visit) loseQueuedMessage() {
	v.t.Helper()
	v.say("ann/a mail")
	v.shows(".state", "mail: needs your approval")

	promote := v.detachReplica()
	v.say("ann/b")
	v.shows("#queue small", "Queued")
	v.chat.redis.Kill()
	v.blockReads()
	promote()
}

// blockReads returns when the page cannot learn of further changes.
func (v visit) blockReads() {
	v.t.Helper()
	v.gateway.block("read")
	v.shows("#status", unreachable)
}

// A page is a tab of Chromium, which accepts every dialog.
type page struct {
	t       *testing.T
	ctx     context.Context
	url     string
	dialogs chan string // type of each dialog
}

// openPage returns when the page shows its chat.
func openPage(t *testing.T, addr string) page {
	b := loadPage(t, addr)
	b.shows("#status", "")
	return b
}

func loadPage(t *testing.T, addr string) page {
	_, port, _ := net.SplitHostPort(addr)
	b := page{t, chromium.Tab(t), "http://" + chromium.Host + ":" + port, make(chan string, 100)}
	require.NoError(t, chromedp.Listen(b.ctx, func(event any) {
		if e, ok := event.(*cdppage.EventJavascriptDialogOpening); ok {
			b.dialogs <- string(e.Type)
			go chromedp.Call(b.ctx, cdppage.HandleJavaScriptDialog, cdppage.HandleJavaScriptDialogParams{Accept: true})
		}
	}))
	b.do(chromedp.Navigate(b.url))
	return b
}

func (b page) do(steps ...chromedp.Action[chromedp.Void]) {
	b.t.Helper()
	require.NoError(b.t, chromedp.Do(b.ctx, steps...))
}

// until waits until a JavaScript expression is true.
func (b page) until(expression string) {
	b.t.Helper()
	if _, err := chromedp.Run(b.ctx, chromium.Poll[bool](expression)); err != nil {
		text, _ := chromedp.Run(b.ctx, chromedp.Evaluate[string]("document.body.innerText"))
		b.t.Fatalf("%s: %v; the page shows %q", expression, err, text)
	}
}

// shows waits until the elements have exactly these values or texts.
func (b page) shows(selector string, texts ...string) {
	b.t.Helper()
	b.until(fmt.Sprintf(`[...document.querySelectorAll(%q)].map((e) => e.value || e.textContent).join("|") === %q`, selector, strings.Join(texts, "|")))
}

// inView waits until no part of an element is covered, or scrolled away.
func (b page) inView(selector string) {
	b.t.Helper()
	b.until(fmt.Sprintf(`[document.querySelector(%q)].every((e) => {
		const { x, y, width, height } = e.getBoundingClientRect();
		return [y + 1, y + height - 1].every((y) => document.elementFromPoint(x + width / 2, y) === e);
	})`, selector))
}

// warnsBeforeLeaving reports whether the page would ask the user before it closes.
func (b page) warnsBeforeLeaving() bool {
	b.t.Helper()
	warns, err := chromedp.Run(b.ctx, chromedp.Evaluate[bool](`!dispatchEvent(new Event("beforeunload", { cancelable: true }))`))
	require.NoError(b.t, err)
	return warns
}

// skip moves the page's clock forward.
func (b page) skip(d time.Duration) {
	b.t.Helper()
	b.until(fmt.Sprintf(`(Date.now = ((now) => () => now() + %d)(Date.now), true)`, d.Milliseconds()))
}

// awaitURL waits until the page has navigated to a URL that matches. Unlike until, it survives a navigation.
func (b page) awaitURL(pattern string) {
	b.t.Helper()
	eventually(b.t, "the URL matches "+pattern, func() bool {
		href, _ := chromedp.Run(b.ctx, chromedp.Evaluate[string](`document.readyState === "complete" ? location.href : ""`))
		return regexp.MustCompile(pattern).MatchString(href)
	})
}

// awaitLoad waits until a JavaScript expression is true. Unlike until, it survives a navigation.
func (b page) awaitLoad(expression string) {
	b.t.Helper()
	eventually(b.t, expression, func() bool {
		isTrue, _ := chromedp.Run(b.ctx, chromedp.Evaluate[bool](expression))
		return isTrue
	})
}

func (b page) enter(text string) {
	b.t.Helper()
	b.until(fmt.Sprintf(`(document.querySelector("#text").select(), document.querySelector("#text").focus(), document.execCommand("insertText", false, %q))`, text))
}

func (b page) say(text string) {
	b.t.Helper()
	b.enter(text)
	b.press("#send")
}

// press activates a button or a link with the keyboard.
func (b page) press(selector string) {
	b.t.Helper()
	b.until(fmt.Sprintf(`(document.querySelector(%q)?.focus(), document.activeElement.matches(%[1]q))`, selector))
	b.do(chromedp.KeyEvent("\r"))
}

func (b page) screenshot(name string) {
	b.t.Helper()
	png, err := chromedp.Run(b.ctx, chromedp.CaptureScreenshot())
	require.NoError(b.t, err)
	require.NoError(b.t, os.WriteFile(filepath.Join(b.t.ArtifactDir(), name+".png"), png, 0o644))
}

// A gateway stands between a page and a pod. It records the page's requests, and can replace their responses.
type gateway struct {
	t    *testing.T
	addr string

	mu       sync.Mutex
	requests []pageRequest
	faults   map[string]fault // by the request's name
	user     string           // the user who replaces ann
}

// A pageRequest is named "read", "run", "stream", "chats", "user" or "/", or for the kind of its input.
type pageRequest struct {
	name  string
	query url.Values
	time  time.Time
}

type fault struct {
	status  int
	forward bool // whether the pod still gets the request
	delay   time.Duration
}

func startGateway(t *testing.T, p *pod) *gateway {
	g := &gateway{t: t}
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: p.addr})
	proxy.ErrorLog = log.New(io.Discard, "", 0)

	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		f := g.record(r)
		time.Sleep(f.delay)
		if f.status == 0 {
			proxy.ServeHTTP(w, r)
			return
		}
		if f.forward {
			proxy.ServeHTTP(httptest.NewRecorder(), r)
		}
		w.WriteHeader(f.status)
		fmt.Fprint(w, `{"error":{"message":"The gateway has failed."}}`)
	}))
	t.Cleanup(server.Close)
	g.addr = server.Listener.Addr().String()
	return g
}

func (g *gateway) record(r *http.Request) fault {
	body, _ := io.ReadAll(r.Body)
	r.Body = io.NopCloser(bytes.NewReader(body))
	var in input
	_ = json.Unmarshal(body, &in) // Only an input has a body.

	name := path.Base(r.URL.Path)
	switch {
	case in.Kind != "":
		name = in.Kind
	case r.URL.Query().Has("version"):
		name = "read"
	}

	g.mu.Lock()
	defer g.mu.Unlock()
	if g.user != "" {
		r.Header.Set("Authorization", "Bearer "+g.user+"-token")
	}
	g.requests = append(g.requests, pageRequest{name, r.URL.Query(), time.Now()})
	return g.faults[name]
}

// logIn changes the user of all later requests, as a new cookie does.
func (g *gateway) logIn(user string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.user = user
}

// fail replaces all faults. It applies f to the requests with these names.
func (g *gateway) fail(f fault, names ...string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.faults = map[string]fault{}
	for _, name := range names {
		g.faults[name] = f
	}
}

// block lets only the requests with other names pass.
func (g *gateway) block(names ...string) { g.fail(fault{status: http.StatusBadGateway}, names...) }

func (g *gateway) blockAll() {
	g.block("read", "run", "stream", "chats", "message", "approve", "refuse", "stop")
}

func (g *gateway) unblock() { g.block() }

func (g *gateway) seen(name string) []pageRequest {
	g.mu.Lock()
	defer g.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(g.requests), func(r pageRequest) bool { return r.name != name })
}

// await waits until n requests have had this name, and returns all of them.
func (g *gateway) await(name string, n int) []pageRequest {
	g.t.Helper()
	eventually(g.t, fmt.Sprintf("%d requests are named %q", n, name), func() bool { return len(g.seen(name)) >= n })
	return g.seen(name)
}
