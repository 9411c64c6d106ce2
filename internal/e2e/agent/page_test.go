package agent_test

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

// A page is a tab of Chromium.
type page struct {
	t   *testing.T
	ctx context.Context
}

func openPage(t *testing.T, addr string) page {
	_, port, _ := net.SplitHostPort(addr)
	b := page{t, chromium.Tab(t)}
	b.do(chromedp.Navigate("http://" + chromium.Host + ":" + port))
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

func (b page) enter(text string) {
	b.t.Helper()
	b.until(fmt.Sprintf(`(document.querySelector("#text").select(), document.querySelector("#text").focus(), document.execCommand("insertText", false, %q))`, text))
}

func (b page) say(text string) {
	b.t.Helper()
	b.enter(text)
	b.do(chromedp.KeyEvent("\r"))
}

// press activates a button with the keyboard.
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

const unknownTicket = "ticket: outcome unknown. It may have acted, so check before you repeat it."

func TestPage(t *testing.T) {
	s := newSite(t)
	a, c := s.startPod(), s.chat("ann")
	network := redistest.NewProxy(t, a.addr)
	b := openPage(t, network.Addr())
	b.do(chromedp.EmulateViewport(360, 740))

	// The live answer, a follow-up and a draft survive a reload.
	model := c.hold("model", 1)
	b.say("ann/<i>a")
	b.shows("#live", "0: <i>a")
	b.say("ann/b ticket mail+mail")
	b.shows("#queue small", "Queued")
	b.enter("a draft")
	b.do(chromedp.Reload())
	b.shows("#live, #queue small, #text", "0: <i>a", "Queued", "a draft")

	// Each tool shows its state.
	c.react("ticket", 1, reaction{status: 504})
	model.release()
	b.shows(".state", unknownTicket, "mail: needs your approval", "mail: needs your approval")
	b.screenshot("approval")
	b.until(`document.documentElement.scrollWidth === 360`)
	b.press(`[id^="approve"]`)
	b.shows(".result", "<b>ok</b>")
	b.press(`[id^="refuse"]`)
	b.shows(".state", unknownTicket, "mail: done", "mail: refused")
	b.shows(".answer, #status", "0: <i>a", "1: b", "2: b", "3: b", "", "")

	// The page shows the run of another tab, and stops it.
	c.hold("model", 5)
	c.start(s.startPod(), c.message("c", "ticket"))
	b.shows("#live", "4: c")
	b.press("#stop")
	b.shows("#log > .note, #live, #status", "Stopped.", "", "")

	// A rejected message returns to the field.
	b.say(strings.Repeat("x", 10_001))
	b.shows("#error", "The message is too long. The limit is 10000 characters.")
	b.until(`document.querySelector("#text").value.trim().length === 10001`) // KeyEvent types a line break even after preventDefault.

	// Messages that a reload finds unconfirmed keep their order, and wait for a click.
	b.until(`window.fetch = () => new Promise(() => {}), true`)
	b.say("ann/d")
	b.say("ann/e")
	b.shows("#queue small", "Sending…", "Sending…")
	b.do(chromedp.Reload())
	b.shows("#queue small", "Not confirmed", "Not confirmed")
	assert.Equal(t, counts{"model": 5, "ticket": 1, "mail": 1}, c.counts())

	// A retry of the first message does not let the second overtake it.
	network.Refuse(true)
	network.CutAll()
	b.press("#again")
	b.shows("#status", "Reconnecting…")
	network.Refuse(false)
	b.shows("#log .message", "ann/<i>a", "ann/b ticket mail+mail", "ann/c ticket", "ann/d", "ann/e")
	b.shows("#queue, #status, #error", "", "", "")
}
