package chatserver

import (
	"context"
	"fmt"
	"log"
	"os"
	"testing"
	"time"

	cdplog "github.com/chromedp/cdproto/log"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"
	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
)

// idle contains the Chromium processes that no test is using. Starting a process
// takes longer than most tests. Tests cannot use one process concurrently, because
// Chromium throttles background tabs.
var idle = make(chan chromium, 8)

type chromium struct {
	ctx   context.Context
	close func()
}

func TestMain(m *testing.M) {
	// The chat server must be built in its own module, which lists its dependencies.
	if err := os.Chdir("../../.."); err != nil {
		log.Fatal(err)
	}
	gin.SetMode(gin.TestMode)
	m.Run()
	close(idle)
	for c := range idle {
		c.close()
	}
}

// borrowChromium returns the context of a process that only this test uses.
func borrowChromium(t *testing.T) context.Context {
	t.Helper()
	var c chromium
	select {
	case c = <-idle:
	default:
		c = startChromium(t)
	}
	t.Cleanup(func() {
		select {
		case idle <- c:
		default:
			c.close()
		}
	})
	return c.ctx
}

func startChromium(t *testing.T) chromium {
	t.Helper()
	ctx, stop := chromedp.NewExecAllocator(context.Background(),
		chromedp.ExecPath(testkit.Program(t, "chromium", "apt-get install chromium, or brew install --cask chromium")),
		chromedp.Headless,
		chromedp.NoSandbox,
		chromedp.DisableGPU,
		chromedp.NoFirstRun,
		chromedp.Flag("disable-background-networking", true),
		chromedp.Flag("disable-component-update", true),
		chromedp.Flag("disable-sync", true),
		chromedp.WindowSize(1280, 900))
	ctx, cancel := chromedp.NewContext(ctx)
	c := chromium{ctx, func() { _ = chromedp.Cancel(ctx); cancel(); stop() }}
	if err := chromedp.Do(ctx); err != nil {
		c.close()
		t.Fatal(err)
	}
	return c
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

// openTab opens an empty tab. The test fails if a page in that tab throws an exception, logs
// to the console or violates its security policy.
func openTab(t *testing.T) *browser {
	t.Helper()
	ctx, cancel := context.WithTimeout(borrowChromium(t), 2*time.Minute)
	t.Cleanup(cancel)
	ctx, cancel = chromedp.NewContext(ctx)
	t.Cleanup(cancel)
	require.NoError(t, chromedp.Listen(ctx, func(event any) {
		switch e := event.(type) {
		case *runtime.EventExceptionThrown:
			t.Errorf("the page threw: %s", e.ExceptionDetails.Text)
		case *runtime.EventConsoleAPICalled:
			t.Errorf("the page called console.%s", e.Type)
		case *cdplog.EventEntryAdded:
			if e.Entry.Source != cdplog.EntrySourceNetwork { // Chromium logs every 429.
				t.Errorf("the browser logged: %s", e.Entry.Text)
			}
		}
	}))
	return &browser{t, ctx}
}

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
	_, err := chromedp.Run(b.ctx, chromedp.Poll[bool](expression))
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

var browserTests = make(chan struct{}, 2)

// parallel is t.Parallel for at most two tests, because browsers need much CPU time.
func parallel(t *testing.T) {
	t.Parallel()
	browserTests <- struct{}{}
	t.Cleanup(func() { <-browserTests })
}
