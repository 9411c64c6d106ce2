package examples_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/cdproto/input"
	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// tallQuestion gives the field its greatest height.
const tallQuestion = "1\n2\n3\n4\n5\n6\n7\n8"

// lowWindow has the size of a phone on its side.
var lowWindow = chromedp.EmulateViewport(750, 300)

// focus sends the event that a window gets when the user returns to it. Headless windows never lose the focus.
func (b tab) focus() {
	b.t.Helper()
	b.run(`dispatchEvent(new Event("focus"))`)
}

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

// pressEnterOn presses Enter on a button, and returns the time for the second half of a double press.
func (b tab) pressEnterOn(selector string) (second time.Time) {
	b.t.Helper()
	b.do(chromedp.Focus(chromedp.CSS(selector)))
	first := time.Now()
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

func TestChatPagesReactToTheUser(t *testing.T) {
	onBothPages(t, map[string]scenario{
		"a held Enter does not repeat a quick failure": func(t *testing.T, s *site, b tab) {
			sendToFailingModel(s, b)
			b.until(ready)
			b.holdEnter()
			b.hasText("#text", "hi")
			assert.EqualValues(t, 1, s.posts.Load())

			b.pressEnterLater()
			s.nextCall().finish("one")
			b.endsWith("hi", "one")
		},
		"a late second click does not repeat a quick failure": func(t *testing.T, s *site, b tab) {
			sendToFailingModel(s, b)
			b.until(ready)
			b.clickAgain("#send")
			b.hasText("#text", "hi")
			assert.EqualValues(t, 1, s.posts.Load())
		},
		"a double click leaves the focus in the field": func(t *testing.T, s *site, b tab) {
			const fieldHasFocus = `document.activeElement.id === "text"`
			sendToFailingModel(s, b)
			b.until(ready)
			b.until(fieldHasFocus)

			// After a quick failure, the second click meets an enabled button, which a space would press.
			x, y := b.pointOn("#send")
			b.do(chromedp.MouseClickXY(x, y, chromedp.ClickCount(2)))
			b.until(fieldHasFocus)

			b.run(`document.querySelector("#messages").focus()`)
			b.doubleClick("#send")
			s.nextCall()
			b.until(fieldHasFocus)

			b.run(`document.querySelector("#messages").focus()`)
			b.doubleClick("#stop")
			b.endsWith("hi", "Stopped.")
			b.until(fieldHasFocus)
		},
		"an Enter during an answer does not block the next Enter": func(t *testing.T, s *site, b tab) {
			call := begin(s, b)
			b.typeOn("more")
			second := b.pressEnterLater()
			call.finish("two")
			b.endsWith("hi", "one two")

			b.pressEnterAt(second)
			b.shows("hi", "one two", "more")
			s.nextCall().finish("three")
			b.endsWith("hi", "one two", "more", "three")
		},
		"a tall question leaves space for its error in a low window": func(t *testing.T, s *site, b tab) {
			b.do(lowWindow)
			s.modelFailure.Store(&wrongKey)
			b.say(tallQuestion)
			s.nextCall()
			b.endsWith(tallQuestion, unavailable)
			b.hasText("#text", tallQuestion)
			b.isInView("#error")
			b.isInView("#send")
		},
		"pasted code, Enter and a long text": func(t *testing.T, s *site, b tab) {
			const code = "  def f():\n\n\treturn '你好'\n"
			b.until(ready)
			b.enter(code)
			b.pressEnterWithoutSending()

			b.pressEnterLater()
			call := s.nextCall()
			assert.Equal(t, code, call.body.Get("messages.0.content").Str)
			call.finish("one")
			b.endsWith(code, "one")
			b.until(`getComputedStyle(document.querySelector(".user")).whiteSpace === "pre-wrap"`)

			long := strings.Repeat("a", 10_001)
			b.say(long)
			b.endsWith(code, "one", "The message is too long. The limit is 10,000 characters.")
			b.hasText("#text", long)
		},
		"Stop before the provider's header, and before its first chunk": func(t *testing.T, s *site, b tab) {
			b.say("hi")
			s.nextCall()
			b.shows("hi")
			b.doubleClick("#stop")
			b.endsWith("hi", "Stopped.")
			b.hasText("#text", "")

			s.earlyHeader.Store(true)
			b.say("more")
			assert.Equal(t, `["hi\n\nmore"]`, s.nextCall().prompt)
			b.hasText("#text", "")
			b.doubleClick("#stop")
			b.endsWith("hi", "more", "Stopped.")
			s.untilKeysHeld(0)

			reload(s, b)
			b.endsWith("hi", "Stopped.", "more", "Stopped.")
		},
		"a rejection long after the provider's header": func(t *testing.T, s *site, b tab) {
			s.earlyHeader.Store(true)
			b.say("hi")
			call := s.nextCall()
			b.hasText("#text", "")
			call.words <- overflow
			b.endsWith("hi", chatTooLong)
			b.hasText("#text", "hi")

			b.say("more")
			s.nextCall().finish("one")
			b.endsWith("hi"+leftOut, "more", "one")
		},
		"Send empties the field, and the answer keeps new text": func(t *testing.T, s *site, b tab) {
			b.say("yes")
			call := s.nextCall()
			b.hasText("#text", "")

			b.typeOn("yes")
			call.finish("one")
			b.endsWith("yes", "one")
			b.hasText("#text", "yes")
		},
		"a failure restores the question once, before new text": func(t *testing.T, s *site, b tab) {
			const both = "Plan a week in Oslo\n\nWhat does it cost?"
			b.until(ready)
			b.skipPauses()
			s.offline.Store(true)
			b.say("Plan a week in Oslo")
			b.typeOn("What does it cost?")
			b.until(`skipped > 180_000`)

			s.offline.Store(false)
			b.endsWith(notSent)
			b.hasText("#text", both)

			b.doubleClick("#send")
			call := s.nextCall()
			b.typeOn("And in Bergen?")
			call.words <- overflow
			b.endsWith(both, chatTooLong)
			b.hasText("#text", both+"\n\nAnd in Bergen?")
		},
		"Stop keeps new text, and does not restore a saved question": func(t *testing.T, s *site, b tab) {
			b.say("hi")
			s.nextCall()
			b.typeOn("a draft")

			b.doubleClick("#stop")
			b.endsWith("hi", "Stopped.")
			b.hasText("#text", "a draft")
		},
		"two presses of Enter on Stop do not send the draft": func(t *testing.T, s *site, b tab) {
			begin(s, b)
			b.typeOn("a draft")

			second := b.pressEnterOn("#stop")
			b.endsWith("hi", "one ", "Stopped.")
			b.pressEnterAt(second)
			b.hasText("#text", "a draft")
		},
		"two presses of Enter on Stop do not resend a waiting message": func(t *testing.T, s *site, b tab) {
			b.until(ready)
			begin(s, s.open("1"))
			b.say("mine")
			s.until(func() bool { return len(s.redis.Keys("reqlock:*:queue")) == 1 })

			second := b.pressEnterOn("#stop")
			b.endsWith("mine", "Stopped.")
			b.pressEnterAt(second)
			b.hasText("#text", "mine")
		},
		"an Enter that comes too late for Stop does not send the draft": func(t *testing.T, s *site, b tab) {
			call := begin(s, b)
			b.typeOn("a draft")
			b.do(chromedp.KeyEvent("\t"))
			b.until(`document.activeElement.id === "stop"`)

			late := time.Now().Add(300 * time.Millisecond)
			call.finish("two")
			b.endsWith("hi", "one two")
			b.pressEnterAt(late)
			b.hasText("#text", "a draft")
		},
		"two presses of Enter on New chat do not send the draft": func(t *testing.T, s *site, b tab) {
			b.until(ready)
			b.enter("a draft")

			second := b.pressEnterOn("#new")
			s.until(func() bool { // Polling inside the page would fail during the navigation.
				loaded, _ := chromedp.Run(b.ctx, chromedp.Evaluate[bool](ready+` && location.search !== "?chat=1"`))
				return loaded
			})
			b.until(`document.activeElement.id === "text"`)
			b.pressEnterAt(second)
			b.hasText("#text", "a draft")
		},
		"a tab catches up when it gets the focus": func(t *testing.T, s *site, b tab) {
			second := s.open("1")
			second.until(ready)
			second.enter("a draft")
			call := begin(s, b)

			second.focus()
			second.shows("hi", "one ")
			call.finish("two")
			second.endsWith("hi", "one two")

			b.say("more")
			s.nextCall().finish("three")
			b.endsWith("hi", "one two", "more", "three")
			second.focus()
			second.endsWith("hi", "one two", "more", "three")
			second.hasText("#text", "a draft")
		},
		"a failure is visible after the user has scrolled up": func(t *testing.T, s *site, b tab) {
			tall := strings.Repeat("a\n", 80)
			begin(s, b).finish(tall)
			b.endsWith("hi", "one "+tall)
			askAndScrollUp := func() modelCall {
				b.say("more")
				call := s.nextCall()
				b.run(`document.querySelector("#log p").scrollIntoView()`)
				return call
			}

			askAndScrollUp().finish("")
			b.hasText("#text", "more")
			b.isInView("#log p:last-child .note")

			askAndScrollUp().finishWith("half", "")
			b.hasText("#error", "The answer failed. Please try again.")
			b.isInView("#error")
		},
		"a new message scrolls to its answer": func(t *testing.T, s *site, b tab) {
			const answerIsVisible = `document.querySelector("#log p:last-child").getBoundingClientRect().bottom <= document.querySelector("#text").getBoundingClientRect().top`
			tall := strings.Repeat("a\n", 80)
			begin(s, b).finish(tall)
			b.endsWith("hi", "one "+tall)
			b.run(`document.querySelector("#log p").scrollIntoView()`)
			b.until(`!(` + answerIsVisible + `)`)

			b.say("more")
			s.nextCall().finish(tall)
			b.endsWith("hi", "one "+tall, "more", tall)
			b.until(answerIsVisible)
		},
	}, func(*site) {})
}
