//go:build !premerge

package chatserver

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
	"github.com/reqlock/reqlock/examples/chatserver/demomodel"
	"github.com/reqlock/reqlock/examples/chatserver/page"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/quota"
)

const statusIs = `document.querySelector(".assistant small").textContent === `

func TestPageKeepsTypedTextUntilItIsSent(t *testing.T) {
	parallel(t)
	p := startPod(t, "-model-delay", "0")
	b := openPage(t, p)
	b.do(chromedp.SendKeys(chromedp.CSS("#text"), "hi"))
	b.load(p)
	b.until(`document.querySelector("#text").value === "hi"`)

	b.click("#send")
	b.load(p)
	assert.Equal(t, []string{"hi"}, b.texts(".user p"))
	b.until(`document.querySelector("#text").value === ""`)
}

func TestPageSendsPastedTextUnchanged(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t, "-model-delay", "0"))
	code := "    def greet():\n\t\treturn '" + strings.Repeat("你好", 2500) + "'\n"
	b.do(chromedp.Focus(chromedp.CSS("#text")))
	b.until(fmt.Sprintf(`document.execCommand("insertText", false, %q)`, code))
	b.until(`!document.querySelector("#text").dispatchEvent(new KeyboardEvent("keydown", { key: "Enter", cancelable: true }))`) // Enter adds no line.

	b.until(`document.querySelector(".assistant small")?.textContent.startsWith("leader: waited")`)
	assert.Contains(t, b.texts(".assistant p")[0], "“"+code+"”")
	b.until(`document.querySelector("#text").value === ""`)
}

func TestEnterDoesNotSendWithShiftDuringCompositionOrWhileHeld(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t))
	b.do(chromedp.SendKeys(chromedp.CSS("#text"), "a"), chromedp.KeyEvent("\r", chromedp.KeyModifiers(chromedp.ModifierShift)))
	for _, composition := range []string{"isComposing: true", "keyCode: 229"} {
		b.until(`document.querySelector("#text").dispatchEvent(new KeyboardEvent("keydown", { key: "Enter", cancelable: true, ` + composition + ` }))`)
	}
	b.until(`!document.querySelector("#text").dispatchEvent(new KeyboardEvent("keydown", { key: "Enter", cancelable: true, repeat: true }))`) // It adds no line either.

	require.Empty(t, b.texts(".entry"))
	b.until(`document.querySelector("#text").value === "a\n"`)
}

func TestPageOmitsTheThoughtsInAListOfContent(t *testing.T) {
	parallel(t)
	model := startProvider(t)
	b := openPage(t, startPod(t, "-upstream", model.url))
	b.say("hi")

	call := receive(t, model.calls)
	call.write(`data: {"choices":[{"delta":{"content":[{"type":"thinking","thinking":[{"type":"text","text":"Hmm."}]},{"type":"text","text":"one "}]}}]}` + "\n\n")
	call.finish("two")
	b.until(`document.querySelector(".assistant p")?.textContent.endsWith("two")`)
	assert.Equal(t, []string{"one two"}, b.texts(".assistant p"))
}

func TestPageSaysThatAnAnswerWasCut(t *testing.T) {
	parallel(t)
	end := make(chan struct{})
	mux := http.NewServeMux()
	mux.HandleFunc("/models", demomodel.Model{}.Models)
	mux.HandleFunc("/chat/completions", func(w http.ResponseWriter, _ *http.Request) {
		events := chatapi.StartStream(w)
		events.Send(json.RawMessage(`{"choices":[{"delta":{"content":"Hi"},"finish_reason":"length"}]}`))
		select {
		case <-end:
		case <-t.Context().Done():
		}
		events.Send(json.RawMessage(`{"choices":[]}`))
		events.Done()
	})
	p := startPod(t, "-upstream", serveTest(t, mux))
	b := openPage(t, p)

	b.say("hello")
	b.until(`document.querySelector(".assistant p")?.textContent === "Hi"`)

	b.load(p) // The resumed stream does not repeat the finish_reason.
	close(end)
	b.until(`!document.querySelector("#send").disabled`)
	assert.Contains(t, b.texts(".assistant small")[0], "resumed: cut off at the token limit")

	b.runScene("users")
	assert.Equal(t, []string{"An answer was cut off at the token limit."}, b.texts("#why"))
}

func TestPageShowsCosts(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t, "-prices", "examples/chatserver/prices.csv", "-cost-per-month", "1"))
	const balance = `document.querySelector("#balance").textContent`
	b.until(balance + ` === "This month: 0.00 spent, 1.00 left."`)
	b.say("hello")
	b.until(`document.querySelector(".assistant small").textContent.includes(", cost ")`)
	_, cost, _ := strings.Cut(b.texts(".assistant small")[0], ", cost ")
	b.until(balance + `.startsWith("This month: ` + cost + ` spent, 0.99")`)
}

func TestPageShowsConnectionErrors(t *testing.T) {
	parallel(t)
	p := startPod(t, "-model-delay", "1h")
	b := openPage(t, p)
	b.say("hello")
	b.until(`document.querySelector(".assistant small").textContent === "leader: answering…"`)
	b.until(`((original) => (window.setTimeout = (f, ms) => original(f, ms > 4000 || ms === 2000 ? ms : 0), true))(setTimeout)`) // skip the pauses
	reconnecting := b.seen(statusIs + `"reconnecting…"`)
	p.killAndKeepPort(t)
	b.until(reconnecting)
	b.until(statusIs + `"The server cannot be reached."`)
}

func TestPageAnswersADoubleClickOnce(t *testing.T) {
	parallel(t)
	s := startService(t)
	b := openPage(t, s.pod)
	b.until(`(document.querySelector("#text").value = "hello", true)`)
	at, err := chromedp.Run(b.ctx, chromedp.Evaluate[[2]float64](`(({ x, y }) => [x + 20, y + 20])(document.querySelector("#send").getBoundingClientRect())`))
	require.NoError(t, err)

	b.do(chromedp.MouseClickXY(at[0], at[1]))
	tokens := receive(t, s.runs)
	b.do(chromedp.MouseClickXY(at[0], at[1], chromedp.ClickCount(2)))

	tokens <- "whole"
	close(tokens)
	b.until(`document.querySelector(".assistant small").textContent.startsWith("leader: waited")`)
	assert.Equal(t, []string{"hello", "whole"}, b.texts(".entry p"))
	assert.Empty(t, s.runs)
}

func TestPageAcceptsAStreamWithoutDone(t *testing.T) {
	parallel(t)
	mux := http.NewServeMux()
	mux.HandleFunc("/models", demomodel.Model{}.Models)
	mux.HandleFunc("/chat/completions", func(w http.ResponseWriter, _ *http.Request) {
		chatapi.StartStream(w).Send(json.RawMessage(`{"choices":[{"delta":{"content":"Hi"},"finish_reason":"stop"}]}`))
	})
	b := openPage(t, startPod(t, "-upstream", serveTest(t, mux)))
	b.say("hello")
	b.until(`document.querySelector(".assistant small").textContent.startsWith("leader: waited")`)
}

func TestPageStopsOnlyItsOwnMessage(t *testing.T) {
	parallel(t)
	srv := redistest.Start(t)
	args := []string{"-redis", srv.Addr(), "-model-delay", "1h", "-wait", "1m"}
	one, other := openPage(t, startPod(t, args...)), openPage(t, startPod(t, args...))
	untilKeys := func(pattern string, n int) {
		require.Eventually(t, func() bool { return len(srv.Keys(pattern)) == n }, 20*time.Second, 10*time.Millisecond)
	}
	one.say("hello")
	one.until(statusIs + `"leader: answering…"`)
	other.say("something else")
	untilKeys("reqlock:*:queue", 1)

	other.do(chromedp.Click(chromedp.CSS("#stop")))
	other.until(statusIs + `"stopped"`)
	untilKeys("reqlock:*:queue", 0)
	assert.Equal(t, []string{"leader: answering…"}, one.texts(".assistant small"))

	one.do(chromedp.Click(chromedp.CSS("#stop")))
	one.until(statusIs + `"stopped"`)
	untilKeys("reqlock:*:lock", 0)
	other.say("and now")
	other.until(`document.querySelectorAll(".assistant small")[1]?.textContent === "leader: answering…"`)
}

func TestPageStopsLocallyIfTheStopRequestFails(t *testing.T) {
	parallel(t)
	b := openPage(t, serveParts(t, &page.Page{}, demomodel.Model{Delay: time.Hour}))
	b.say("hello")
	b.until(statusIs + `"leader: answering…"`)
	b.do(chromedp.Click(chromedp.CSS("#stop")))
	b.until(statusIs + `"stopped in this tab; the server may still finish the answer"`)
}

func TestPageDoesNotClaimAStopThatHasNotArrived(t *testing.T) {
	parallel(t)
	p := startPod(t, "-model-delay", "1h")
	b := openPage(t, p)
	b.say("hello")
	b.until(statusIs + `"leader: answering…"`)
	p.killAndKeepPort(t)
	b.click("#stop")
	b.until(statusIs + `"stopped in this tab" && !document.querySelector("#send").disabled`)
}

func TestPageShowsQuotaErrors(t *testing.T) {
	parallel(t)
	tests := []struct {
		limit  quota.Limit
		served int
		want   string
	}{
		{quota.Requests(1, time.Hour), 1, `^Rejected \(429\): the limit is reached: 1 request per hour\.$`},
		{quota.Requests(2, quota.PerMonth(nil)), 2, `^Rejected \(429\): the limit is reached: 2 requests per month\.$`},
		{quota.Tokens(1, quota.PerMonth(nil)), 0, `^Rejected \(429\): the request exceeds the limit: 1 token per month; it needs up to \d+ tokens\.$`},
	}

	b := openPage(t, startPod(t))
	for _, tt := range tests {
		b.load(serveParts(t, &page.Page{}, demomodel.Model{}, tt.limit))
		ready := `!document.querySelector("#send").disabled && document.querySelector("#stop").disabled && !document.querySelector("#user").disabled`
		for range tt.served {
			b.say("hello there")
			b.until(ready + ` && document.querySelector(".entry:last-child small").textContent.startsWith("leader: waited")`)
		}

		b.say("and once more")
		b.until(ready + ` && document.querySelectorAll(".assistant.failed").length === 1`)
		assert.Regexp(t, tt.want, b.texts(".assistant.failed small")[0])
		assert.Empty(t, b.texts(".assistant.failed p")[0])

		b.do(chromedp.SendKeys(chromedp.CSS("#user"), "2"))
		b.until(`document.querySelectorAll(".entry").length === 0`)
		if tt.served > 0 {
			b.say("hello")
			b.until(`document.querySelector(".assistant small")?.textContent.startsWith("leader: waited")`)
		}
	}
}

const noBanner = `document.querySelector("#redis[role=status]").textContent === ""`

// bannerMatches returns an expression that matches the banner with a regular expression.
func bannerMatches(banner string) string {
	return `/^` + banner + `$/.test(document.querySelector("#redis[role=status] .banner")?.textContent)`
}

// setHidden changes the page's visibility. A visible page polls immediately.
func (b *browser) setHidden(hidden bool) {
	b.t.Helper()
	b.until(fmt.Sprintf(`Object.defineProperty(document, "hidden", { value: %t, configurable: true }) && document.dispatchEvent(new Event("visibilitychange"))`, hidden))
}

// setStatus replaces the server's status, and counts the polls in window.polls.
func (b *browser) setStatus(redis string, seconds int, fallback string) {
	b.t.Helper()
	b.until(fmt.Sprintf(`(window.polls = 0, window.fetch = async () => (polls++, Response.json({ redis: %q, seconds: %d, fallback: %q })), true)`, redis, seconds, fallback))
	b.setHidden(false)
}

func TestBannerExplainsTheFallback(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t))
	for _, tt := range []struct{ fallback, outage, grace string }{
		{"none", "messages are rejected", "messages wait or are rejected"},
		{"local", "sessions are locked within this pod only", "sessions are locked within this pod only"},
		{"open", "messages are answered without locking", "messages are answered without locking"},
	} {
		b.setStatus("away", 119, tt.fallback)
		b.until(bannerMatches(`Redis cannot be reached \(for 119 s\): ` + tt.outage + `\.`))

		// A new time must not replace the element, or screen readers would repeat it.
		b.until(`(window.first = document.querySelector("#redis .banner")) !== null`)
		b.setStatus("away", 120, tt.fallback)
		b.until(bannerMatches(`Redis cannot be reached \(for 2 min\): ` + tt.outage + `\.`))
		b.until(`document.querySelector("#redis .banner") === window.first`)

		b.setStatus("kept_back", 6, tt.fallback)
		b.until(bannerMatches(`Redis has restarted and grants no new locks \(for another 6 s\): ` + tt.grace + `\.`))
		b.setStatus("ok", 0, tt.fallback)
		b.until(noBanner)
	}
}

func TestHiddenPageDoesNotPoll(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t))
	b.until(`((original) => (window.setTimeout = (f, ms) => original(f, ms === 2000 ? 20 : ms), true))(setTimeout)`) // poll faster
	b.setStatus("ok", 0, "none")
	b.until(`polls > 2`)

	b.setHidden(true)
	b.until(`(polls = 0, setTimeout(() => { window.pollsWhileHidden = polls }, 200), true)`)
	b.until(`window.pollsWhileHidden === 0`)
	b.setHidden(false)
	b.until(`polls > 0`)
}

func TestPageShowsAnOutage(t *testing.T) {
	parallel(t)
	srv := redistest.Start(t)
	p := startPod(t, "-redis", srv.Addr(), "-model-delay", "0")
	b := openPage(t, p)
	b.say("hello")
	b.until(`document.querySelector(".assistant small").textContent.startsWith("leader: waited")`)
	b.until(noBanner)

	srv.Kill()
	b.say("are you there")
	b.until(`document.querySelectorAll(".assistant small")[1]?.textContent.startsWith("Rejected (503): the lock service is unavailable. Retrying in")`)
	b.until(bannerMatches(`Redis cannot be reached \(for \d+ s\): messages are rejected\.`))
	assert.NotContains(t, b.texts("#redis")[0], srv.Addr())
	p.WaitFor("backend unavailable")

	srv.Restart()
	b.until(bannerMatches(`Redis has restarted and grants no new locks \(for another \d+ s\): messages wait or are rejected\.`))
}
