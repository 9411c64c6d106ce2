package examples_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
)

// A tab shows one of the guides' pages.
type tab struct {
	t   *testing.T
	ctx context.Context
}

func (b tab) do(steps ...chromedp.Action[chromedp.Void]) {
	b.t.Helper()
	require.NoError(b.t, chromedp.Do(b.ctx, steps...))
}

func (b tab) run(script string) {
	b.t.Helper()
	_, err := chromedp.Run(b.ctx, chromedp.Evaluate[bool](script+"; true"))
	require.NoError(b.t, err)
}

// until waits until a JavaScript expression is true.
func (b tab) until(expression string) {
	b.t.Helper()
	if _, err := chromedp.Run(b.ctx, chromium.Poll[bool](expression)); err != nil {
		text, _ := chromedp.Run(b.ctx, chromedp.Evaluate[string]("document.body.innerText"))
		b.t.Fatalf("%s: %v; the page shows %q", expression, err, text)
	}
}

const ready = `document.querySelector("#send")?.disabled === false`

// say sends a message with a double click.
func (b tab) say(text string) {
	b.t.Helper()
	b.until(ready)
	b.enter(text)
	b.doubleClick("#send")
}

// enter replaces the text in the field.
func (b tab) enter(text string) {
	b.t.Helper()
	b.run(fmt.Sprintf(`document.querySelector("#text").focus(); document.execCommand("selectAll"); document.execCommand("insertText", false, %q)`, text))
}

// hasText waits until an element has exactly this value or text.
func (b tab) hasText(selector, text string) {
	b.t.Helper()
	b.until(fmt.Sprintf(`((e) => e?.value ?? e?.textContent)(document.querySelector(%q)) === %q`, selector, text))
}

// isInView waits until the whole element is on the screen, and no scrolling container hides a part of it.
func (b tab) isInView(selector string) {
	b.t.Helper()
	b.run(fmt.Sprintf(`window.share = 0; new IntersectionObserver((entries) => { share = entries.at(-1).intersectionRatio }, { threshold: 0.99 })
		.observe(document.querySelector(%q))`, selector))
	b.until(`share >= 0.99`)
}

// skipPauses ends the client's pauses immediately, and adds their milliseconds to window.skipped.
func (b tab) skipPauses() {
	b.t.Helper()
	b.run(`window.skipped = 0; window.realTimeout = setTimeout;
		window.setTimeout = (f, ms) => (ms > 100 && ms < 10000 ? realTimeout(() => { skipped += ms; f() }, 10) : realTimeout(f, ms))`)
}

func (b tab) screenshot() {
	b.t.Helper()
	png, err := chromedp.Run(b.ctx, chromedp.CaptureScreenshot())
	require.NoError(b.t, err)
	require.NoError(b.t, os.WriteFile(filepath.Join(b.t.ArtifactDir(), "page.png"), png, 0o644))
}

// pointOn returns the coordinates for a click on an element.
func (b tab) pointOn(selector string) (x, y float64) {
	b.t.Helper()
	at, err := chromedp.Run(b.ctx, chromedp.Evaluate[[2]float64](fmt.Sprintf(
		`(({ x, y }) => [x + 9, y + 9])(document.querySelector(%q).getBoundingClientRect())`, selector)))
	require.NoError(b.t, err)
	return at[0], at[1]
}

func (b tab) doubleClick(selector string) {
	b.t.Helper()
	x, y := b.pointOn(selector)
	b.do(chromedp.MouseClickXY(x, y), chromedp.MouseClickXY(x, y, chromedp.ClickCount(2)))
}

// clickAgain sends only the second click of a double click, which can come after a quick failure.
func (b tab) clickAgain(selector string) {
	b.t.Helper()
	b.run(fmt.Sprintf(`document.querySelector(%q).dispatchEvent(new MouseEvent("click", { detail: 2, bubbles: true, cancelable: true }))`, selector))
}

// shows waits until the page has exactly these messages, followed by its error if it has one.
func (b tab) shows(texts ...string) {
	b.t.Helper()
	b.until(fmt.Sprintf(`[...document.querySelectorAll("#log p"), document.querySelector("#error")].map((p) => p?.textContent).filter(Boolean).join("|") === %q`, strings.Join(texts, "|")))
}

// endsWith is like shows, for a page that has stopped reading.
func (b tab) endsWith(texts ...string) {
	b.t.Helper()
	b.shows(texts...)
	b.until(ready)
	b.shows(texts...)
}

// tallQuestion gives the field its greatest height.
const tallQuestion = "1\n2\n3\n4\n5\n6\n7\n8"

// lowWindow has the size of a phone on its side.
var lowWindow = chromedp.EmulateViewport(750, 300)
