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

func TestPageChats(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t))
	partial := b.seen(`document.querySelector(".assistant p")?.textContent === "Hello alice,"`)
	b.say("good <b>morning</b>")
	b.until(partial)
	b.until(`document.querySelector(".assistant small").textContent.startsWith("leader: waited")`)
	assert.Contains(t, b.texts(".assistant p")[0], "you said: “good <b>morning</b>”. That was message 1 of")
	assert.Regexp(t, `^leader: waited \d\.\d\d s, first token after \d\.\d\d s, complete after \d\.\d\d s$`, b.texts(".assistant small")[0])

	b.say("and again")
	b.until(`document.querySelectorAll(".assistant p")[1]?.textContent.includes("message 2 of")`)
	b.until(`!document.querySelector("#session").disabled`)
	b.do(chromedp.SendKeys(chromedp.CSS("#session"), "2"))
	assert.Empty(t, b.texts(".assistant p"))
	b.say("hello")
	b.until(`document.querySelector(".assistant p").textContent.includes("message 1 of")`)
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

func TestEnterDoesNotSendWithShiftOrDuringComposition(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t))
	b.do(chromedp.SendKeys(chromedp.CSS("#text"), "a"), chromedp.KeyEvent("\r", chromedp.KeyModifiers(chromedp.ModifierShift)))
	for _, composition := range []string{"isComposing: true", "keyCode: 229"} {
		b.until(`document.querySelector("#text").dispatchEvent(new KeyboardEvent("keydown", { key: "Enter", cancelable: true, ` + composition + ` }))`)
	}

	require.Empty(t, b.texts(".entry"))
	b.until(`document.querySelector("#text").value === "a\n"`)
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

	b.do(chromedp.Click(chromedp.CSS("[data-race=users]")))
	b.until(`document.querySelectorAll(".tab[data-state=done]").length === 2`)
	assert.Contains(t, b.texts(".tab .status")[0], "cut off at the token limit after")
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

func TestPageTwoTabs(t *testing.T) {
	parallel(t)
	const (
		oneWaits  = `document.querySelectorAll(".tab[data-state=answering]").length === 1 && document.querySelectorAll(".tab[data-state=waiting]").length === 1`
		bothRun   = `document.querySelectorAll(".tab[data-state=answering]").length === 2`
		bothDone  = `document.querySelectorAll(".tab[data-state=done]").length === 2`
		oneIsBusy = `document.querySelectorAll(".tab[data-state=done]").length === 1 && document.querySelectorAll(".tab[data-state=refused]").length === 1`
	)
	const shared = "2 answers from 1 model call: 1 call saved."
	waiting, rejecting := startPod(t, "-wait", "1m"), startPod(t, "-wait", "0")

	tests := []struct {
		name         string
		pod          *pod
		button       string
		during, then string
		roles        []string
		sum          string
	}{
		{"one session waits", waiting, "same", oneWaits, bothDone, []string{"leader", "queued"}, "2 answers from 2 model calls."},
		{"one session is rejected", rejecting, "same", `true`, oneIsBusy, []string{"leader"}, "1 answer from 1 model call. 1 message rejected."},
		{"two users do not wait", rejecting, "users", bothRun, bothDone, []string{"leader", "leader"}, "2 answers from 2 model calls."},
		{"one message, twice", waiting, "twice", bothRun, bothDone, []string{"joined", "leader"}, shared},
		{"one message, twice, without waiting", rejecting, "twice", bothRun, bothDone, []string{"joined", "leader"}, shared},
	}

	tab := openPage(t, waiting)
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			b := &browser{t, tab.ctx}
			b.load(tt.pod)

			during := b.seen(tt.during)
			b.do(chromedp.Click(chromedp.CSS("[data-race=" + tt.button + "]")))
			b.until(during)
			b.until(tt.then)

			for _, status := range b.texts(".tab[data-state=refused] .status") {
				assert.Regexp(t, `^Rejected \(429\): this session is still busy with another message\. Try again in \d+ s\.$`, status)
			}
			var roles []string
			for _, status := range b.texts(".tab[data-state=done] .status") {
				role, _, _ := strings.Cut(status, ":")
				roles = append(roles, role)
				assert.Regexp(t, `^(leader|queued|joined): waited .* s, first token after .* s, complete after .* s$`, status)
			}
			assert.ElementsMatch(t, tt.roles, roles)
			b.until(`!document.querySelector("[data-race]").ariaDisabled`)
			assert.Equal(t, tt.sum, b.texts("#sum")[0])
			if answers := b.texts(".tab .answer"); tt.button == "twice" {
				assert.Contains(t, answers[0], "Hello alice,")
				assert.Equal(t, answers[0], answers[1])
				assert.Equal(t, []string{""}, b.texts(".tab .bar .joined"))
			}
		})
	}
}

// The model never ends its answer here, so the saving cannot depend on the model's speed.
func TestFirstSceneShowsItsSavingOnAPhone(t *testing.T) {
	parallel(t)
	b := openTab(t)
	b.do(chromedp.EmulateViewport(360, 640))
	b.load(startPod(t, "-model-delay", "1h"))
	b.do(chromedp.Click(chromedp.CSS("[data-race]:first-child")))
	b.until(`document.querySelector("#sum").textContent === "2 answers from 1 model call: 1 call saved."`)
	b.until(`scrollY === 0 && document.querySelector("#sum").getBoundingClientRect().bottom < innerHeight`)
	b.until(`document.documentElement.scrollWidth <= innerWidth`)
}

func TestPageFiveTabs(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t, "-wait", "500ms"))
	b.do(chromedp.Click(chromedp.CSS("[data-race=crowd]")))
	b.until(`document.querySelectorAll(".tab[data-state=done], .tab[data-state=refused]").length === 5`)

	answers := len(b.texts(".tab[data-state=done]"))
	assert.NotZero(t, answers)
	assert.Regexp(t, fmt.Sprintf(`^%d answers? from .*\. %d messages? rejected\.$`, answers, 5-answers), b.texts("#sum")[0])
	assert.Equal(t, []string{"Five messages"}, b.texts("[data-race].primary"))
}

func TestPageReplays(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t, "-replay-prompts"))
	race := func(sum string) {
		t.Helper()
		b.do(chromedp.Click(chromedp.CSS("[data-race=twice]")))
		b.until(`document.querySelector("#sum").textContent === "` + sum + `" && !document.querySelector("[data-race]").ariaDisabled`)
	}

	race("2 answers from 1 model call: 1 call saved.")
	first := b.texts(".tab .answer")

	race("2 answers from 0 model calls: 2 calls saved.")
	assert.Equal(t, first, b.texts(".tab .answer"))
	assert.Len(t, b.texts(".tab .bar .joined"), 2)
	for _, status := range b.texts(".tab .status") {
		assert.Regexp(t, `^replayed: waited`, status)
	}
}

func TestPageInterrupts(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t, "-policy", "interrupt"))
	b.do(chromedp.Click(chromedp.CSS("[data-race=same]")))
	b.until(`document.querySelectorAll(".tab[data-state=done]").length === 1 && document.querySelectorAll(".tab[data-state=refused]").length === 1`)
	assert.Equal(t, []string{"Stopped by another tab or by a newer message."}, b.texts(".tab[data-state=refused] .status"))
	assert.Regexp(t, `^1 answer from (2 model calls\. 1 message stopped\.|1 model call\. 1 message stopped\. The stopped message may have called the model too\.)$`, b.texts("#sum")[0])
}

func TestPageCountsTheModelCallOfAStoppedAnswer(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t, "-model-delay", "1h"))
	b.click("[data-race=twice]")
	b.until(`document.querySelectorAll(".tab[data-state=answering]").length === 2`)

	b.until(`(fetch("/v1/sessions/tabs/stop", { method: "POST", headers: { "X-User-ID": "alice" } }), true)`)
	b.until(`document.querySelectorAll(".tab[data-state=refused]").length === 2`)
	assert.Equal(t, []string{"0 answers from 1 model call. 2 messages stopped."}, b.texts("#sum"))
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

func TestTabsShowQuotaErrors(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t, "-requests-per-minute", "1"))
	b.do(chromedp.Click(chromedp.CSS("[data-race=same]")))
	b.until(`document.querySelectorAll(".tab[data-state=done]").length === 1 && document.querySelectorAll(".tab[data-state=refused]").length === 1`)
	assert.Regexp(t, `^Rejected \(429\): the limit is reached: 1 request per minute\.`, b.texts(".tab[data-state=refused] .status")[0])
	b.until(`!document.querySelector("[data-race=same]").ariaDisabled`)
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
