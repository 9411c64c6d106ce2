//go:build !premerge

package chatserver

import (
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
)

const waiting = "waiting for the lock or the model…"

// silence outlasts two timeouts of the browser client: 20 seconds for the headers, and 30 for an event.
const silence = 31 * time.Second

// The tabs share one silence. They are mostly idle, so the test runs in addition to the other browser tests.
func TestPageOutlastsASilentProvider(t *testing.T) {
	t.Parallel()
	model := startProvider(t)
	p := startPod(t, "-upstream", model.url)
	ask := func(session string) (*browser, *modelCall) {
		b := openPage(t, p)
		b.do(chromedp.SendKeys(chromedp.CSS("#session"), session))
		b.say("hello")
		return b, receive(t, model.calls)
	}
	patient, patientCall := ask("patient")
	withHeaders, withHeadersCall := ask("headers")
	withHeadersCall.write("")
	stopped, stoppedCall := ask("stopped")
	reloaded, reloadedCall := ask("reloaded")

	reloaded.reload()
	time.Sleep(silence)
	assert.Equal(t, []string{waiting}, patient.texts(".assistant small"))
	assert.Equal(t, []string{waiting}, reloaded.texts(".assistant small"))
	assert.Equal(t, []string{"leader: answering…"}, withHeaders.texts(".assistant small"))

	stopped.click("#stop")
	stopped.untilAnswer("", "stopped")
	receive(t, stoppedCall.ended)

	reloadedCall.finish("Hi")
	reloaded.untilAnswer("Hi", resumedAndComplete)

	withHeadersCall.finish("Hi")
	withHeaders.until(chatIsIdle)
	assert.Equal(t, []string{"Hi"}, withHeaders.texts(".assistant p"))

	patientCall.send("Hi")
	patient.until(`document.querySelector(".assistant p").textContent === "Hi"`)
	assert.Regexp(t, `^(leader|resumed): answering…$`, patient.texts(".assistant small")[0]) // Either attempt can respond first.
	assert.Empty(t, model.calls, "the model ran again")
}

// During a silence, the client keeps its first attempt open, and replaces a spare attempt at growing intervals.
func TestPageOutlastsSpareAttempts(t *testing.T) {
	parallel(t)
	model := startProvider(t)
	b := openPage(t, startPod(t, "-upstream", model.url))
	b.until(`((original) => (window.setTimeout = (f, ms) => {
		const isInterval = ms > 20000 && ms !== 30000; // chromedp polls with a timeout of 30 seconds.
		if (!isInterval) return original(f, ms);
		window.endInterval = f;
	}, true))(setTimeout)`)
	b.until(`((original) => (window.posts = 0, window.fetch = (url, init) => {
		const response = original(url, init);
		const isFirstPost = init?.method === "POST" && ++posts === 1;
		return isFirstPost ? response.then(() => new Promise(() => {})) : response; // The first response is lost.
	}, true))(fetch)`)

	b.say("hello")
	call := receive(t, model.calls)
	b.until(`(endInterval(), true)`)
	b.until(`posts === 2`)
	b.until(`(endInterval(), true)`)
	b.until(`posts === 3`)
	assert.Equal(t, []string{waiting}, b.texts(".assistant small"))

	call.finish("Hi")
	b.until(chatIsIdle)
	assert.Equal(t, []string{resumedAndComplete}, b.texts(".assistant small"))
	assert.Empty(t, model.calls, "the model ran again")
}
