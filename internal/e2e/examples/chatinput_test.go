//go:build !premerge

package examples_test

import (
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
)

// focus sends the event that a window gets when the user returns to it. Headless windows never lose the focus.
func (b tab) focus() {
	b.t.Helper()
	b.run(`dispatchEvent(new Event("focus"))`)
}

// pressEnterOn presses Enter on a button, and returns the time for the second half of a double press.
func (b tab) pressEnterOn(selector string) (second time.Time) {
	b.t.Helper()
	b.do(chromedp.Focus(chromedp.CSS(selector)))
	first := time.Now()
	b.pressEnterAt(first)
	return first.Add(300 * time.Millisecond)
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
