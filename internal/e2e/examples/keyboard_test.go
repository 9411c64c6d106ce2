package examples_test

import (
	"fmt"
	"time"

	"github.com/chromedp/cdproto/input"
	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"
)

// typeOn adds text at the cursor of the field.
func (b tab) typeOn(text string) {
	b.t.Helper()
	b.run(fmt.Sprintf(`document.querySelector("#text").focus(); document.execCommand("insertText", false, %q)`, text))
}

// pressEnterWithoutSending checks that the page ignores Shift+Enter, and the Enter that confirms a word
// of an input method. Safari marks the latter only with the code 229.
func (b tab) pressEnterWithoutSending() {
	b.t.Helper()
	for _, modifier := range []string{"shiftKey: true", "isComposing: true", "keyCode: 229"} {
		b.run(`window.ignored = document.querySelector("#text").dispatchEvent(
			new KeyboardEvent("keydown", { key: "Enter", bubbles: true, cancelable: true, ` + modifier + ` }))`)
		b.until(`ignored && ` + ready)
	}
}

// holdEnter sends the repeats of a held Enter key to the field, without the first press.
func (b tab) holdEnter() {
	b.t.Helper()
	b.run(`document.querySelector("#text").focus()`)
	for range 20 {
		b.enterDown(input.DispatchKeyEventParams{AutoRepeat: new(true)})
	}
}

// pressEnterAt sends an Enter to the element that has the focus. The page sees the given time, also on a busy machine.
func (b tab) pressEnterAt(at time.Time) {
	b.t.Helper()
	b.enterDown(input.DispatchKeyEventParams{Timestamp: input.TimeSinceEpoch(at.UnixMilli()) / 1000})
}

// pressEnterLater sends an Enter that comes too late to be the second half of a double press.
// It returns the time for the second half of a new double press.
func (b tab) pressEnterLater() (second time.Time) {
	b.t.Helper()
	first := time.Now().Add(time.Second)
	b.pressEnterAt(first)
	return first.Add(300 * time.Millisecond)
}

// enterDown replaces chromedp.KeyEvent, which sends the text as a separate event that a page cannot cancel.
func (b tab) enterDown(event input.DispatchKeyEventParams) {
	b.t.Helper()
	event.Type = "keyDown"
	event.Key = "Enter"
	event.Text = "\r"
	_, err := chromedp.Call(b.ctx, input.DispatchKeyEvent, event)
	require.NoError(b.t, err)
}
