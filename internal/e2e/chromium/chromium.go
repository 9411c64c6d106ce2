// Package chromium opens tabs of a headless Chromium for tests.
package chromium

import (
	"context"
	"os/exec"
	"testing"
	"time"

	cdplog "github.com/chromedp/cdproto/log"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
)

// Host is a name that Chromium resolves to 127.0.0.1. Unlike localhost, it is not a secure
// context, so its pages lack APIs such as crypto.randomUUID.
const Host = "app.test"

// idle contains the Chromium processes that no test is using. Starting a process
// takes longer than most tests. Tests cannot use one process concurrently, because
// Chromium throttles background tabs.
var idle = make(chan process, 8)

type process struct {
	ctx   context.Context
	close func()
}

// Close ends the processes. Call it in TestMain, after the tests.
func Close() {
	close(idle)
	for c := range idle {
		c.close()
	}
}

// Tab opens an empty tab and returns its context. The test fails if a page in that tab throws
// an exception, logs to the console or violates its security policy.
func Tab(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(borrow(t), 2*time.Minute)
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
	return ctx
}

// borrow returns the context of a process that only this test uses.
func borrow(t *testing.T) context.Context {
	t.Helper()
	var c process
	select {
	case c = <-idle:
	default:
		c = start(t)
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

// program returns the path of Chromium or Google Chrome. scripts/lib/install.sh looks for the same names.
func program(t *testing.T) string {
	t.Helper()
	for _, name := range []string{"chromium", "google-chrome", "/Applications/Google Chrome.app/Contents/MacOS/Google Chrome"} {
		if path, err := exec.LookPath(name); err == nil {
			return path
		}
	}
	testkit.Missing(t, "chromium is not installed: run apt-get install chromium, or brew install --cask google-chrome")
	return ""
}

func start(t *testing.T) process {
	t.Helper()
	ctx, stop := chromedp.NewExecAllocator(context.Background(),
		chromedp.ExecPath(program(t)),
		chromedp.Headless,
		chromedp.NoSandbox,
		chromedp.DisableGPU,
		chromedp.NoFirstRun,
		chromedp.Flag("disable-background-networking", true),
		chromedp.Flag("disable-component-update", true),
		chromedp.Flag("disable-sync", true),
		chromedp.Flag("host-resolver-rules", "MAP "+Host+" 127.0.0.1, MAP *.stripe.com ~NOTFOUND"), // No test may reach Stripe.
		chromedp.Flag("no-proxy-server", true),
		chromedp.WindowSize(1280, 900))
	ctx, cancel := chromedp.NewContext(ctx)
	c := process{ctx, func() { _ = chromedp.Cancel(ctx); cancel(); stop() }}
	if err := chromedp.Do(ctx); err != nil {
		c.close()
		t.Fatal(err)
	}
	return c
}

var browserTests = make(chan struct{}, 2)

// Parallel is t.Parallel for at most two tests, because browsers need much CPU time.
func Parallel(t *testing.T) {
	t.Parallel()
	browserTests <- struct{}{}
	t.Cleanup(func() { <-browserTests })
}
