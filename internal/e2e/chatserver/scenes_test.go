package chatserver

import (
	"context"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/cdproto/cdp"
	cdppage "github.com/chromedp/cdproto/page"
	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

// The selectors of the two sides of a scene.
const (
	guarded   = "#with"
	unguarded = "#without"
)

const (
	sceneIsDone = `document.querySelector("#timeline").dataset.state === "done"`
	sessionBusy = "Rejected (429): this session is still busy with another message."
	stopped     = "Stopped by another tab or by a newer message."
)

// lanesAre returns an expression that is true if n lanes of a side match filter.
func lanesAre(side, filter string, n int) string {
	return fmt.Sprintf(`document.querySelectorAll("%s .lane%s").length === %d`, side, filter, n)
}

// figuresAre returns an expression that is true if a side has this headline.
func figuresAre(side, want string) string {
	return fmt.Sprintf(`[...document.querySelectorAll("%s .sum span")].map((e) => e.textContent.trim()).join(", ") === %q`, side, want)
}

// runScene clicks the button of a scene, and waits until its responses have ended.
func (b *browser) runScene(name string) {
	b.t.Helper()
	b.click("[data-race=" + name + "]")
	b.until(sceneIsDone)
}

// figures returns the headline of a side.
func (b *browser) figures(side string) string {
	b.t.Helper()
	figures := b.texts(side + " .sum span")
	for i, figure := range figures {
		figures[i] = strings.TrimSpace(figure)
	}
	return strings.Join(figures, ", ")
}

// outcomes returns the word after the status of each lane, or Retry-After without its value.
func (b *browser) outcomes(side string) []string {
	b.t.Helper()
	codes := b.texts(side + " .code")
	outcomes := b.texts(side + " .outcome")
	for i, outcome := range outcomes {
		word, _, _ := strings.Cut(outcome, ":")
		outcomes[i] = strings.TrimSpace(codes[i] + " " + word)
	}
	return outcomes
}

// answers returns the text that each lane of a side has received.
func (b *browser) answers(side string) []string {
	b.t.Helper()
	answers, err := chromedp.Run(b.ctx, chromedp.Evaluate[[]string](`[...document.querySelectorAll("`+side+` .answer")].map((e) => e.title)`))
	require.NoError(b.t, err)
	return answers
}

// holdSecondRequest delays the page's second chat request until the test calls send.
func (b *browser) holdSecondRequest() (send func()) {
	b.t.Helper()
	b.until(`((original, sent = 0) => (window.fetch = async (url, init) => {
		if (url === "/v1/chat/completions" && ++sent === 2) await new Promise((resolve) => (window.sendSecond = resolve));
		return original(url, init);
	}, true))(fetch)`)
	return func() { b.until(`window.sendSecond !== undefined && (sendSecond(), true)`) }
}

// modelCalls waits until the pod has ended n requests of each side, and returns how often each route has run
// the built-in model. It counts the leases of the guarded route, and the log lines of the other route.
func (p *pod) modelCalls(t *testing.T, n int) (withGuard, withoutGuard int) {
	t.Helper()
	require.Eventually(t, func() bool { return strings.Count(p.Output(), "method=POST") == 2*n }, 20*time.Second, 10*time.Millisecond)
	return p.metric(t, "reqlock_hold_seconds_count"), strings.Count(p.Output(), "path=/page/unguarded status=200")
}

// assertModelCalls compares the first figure of each side with the pod's own count.
func (b *browser) assertModelCalls(p *pod) {
	b.t.Helper()
	withGuard, withoutGuard := p.modelCalls(b.t, len(b.texts(guarded+" .lane")))
	assert.Equal(b.t, strconv.Itoa(withGuard), b.texts(guarded + " .sum b")[0], "model calls with the guard")
	assert.Equal(b.t, strconv.Itoa(withoutGuard), b.texts(unguarded + " .sum b")[0], "model calls without the guard")
}

func TestScenesShowTheModelCallsOfTheServer(t *testing.T) {
	t.Parallel()
	const (
		oneCall      = "1 model call, 0 answers overlap, 0 got 429"
		twoCalls     = "2 model calls, 0 answers overlap, 0 got 429"
		twoOverlap   = "2 model calls, 2 answers overlap, 0 got 429"
		threeOverlap = "3 model calls, 3 answers overlap, 0 got 429"
	)
	oneWaits := lanesAre(guarded, "[data-state=answering]", 1) + " && " + lanesAre(guarded, ".counting", 1)
	bothRun := lanesAre(guarded, "[data-state=answering]", 2)

	tests := []struct {
		name, flags, scene string
		during             string // an expression that is true at some time
		without, with      string
		outcomes           []string
		waits              int
		why                string
	}{
		{"a flood at the default speed", "-model-delay 150ms -wait 10s", "crowd", lanesAre(guarded, ".counting", 2), threeOverlap, "2 model calls, 0 answers overlap, 1 got 429", []string{"200 leader", "200 queued", "429 Retry-After"}, 2, sessionBusy},
		{"a flood is rejected", "-policy reject", "crowd", "true", threeOverlap, "1 model call, 0 answers overlap, 2 got 429", []string{"200 leader", "429 Retry-After", "429 Retry-After"}, 0, sessionBusy},
		{"one session waits", "-wait 1m", "same", oneWaits, twoOverlap, twoCalls, []string{"200 leader", "200 queued"}, 1, ""},
		{"one session is rejected", "-wait 0", "same", "true", twoOverlap, "1 model call, 0 answers overlap, 1 got 429", []string{"200 leader", "429 Retry-After"}, 0, sessionBusy},
		{"two users do not wait", "-wait 0", "users", bothRun, twoCalls, twoCalls, []string{"200 leader", "200 leader"}, 0, ""},
		{"a double click", "-wait 1m", "twice", bothRun, twoOverlap, oneCall, []string{"200 leader", "200 joined"}, 0, ""},
		{"a double click without waiting", "-wait 0", "twice", bothRun, twoOverlap, oneCall, []string{"200 leader", "200 joined"}, 0, ""},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			parallel(t)
			p := startPod(t, strings.Fields("-model-delay 60ms "+tt.flags)...)
			b := openPage(t, p)

			during := b.seen(tt.during)
			b.runScene(tt.scene)
			b.until(during)

			b.assertModelCalls(p)
			assert.Equal(t, tt.without, b.figures(unguarded))
			assert.Equal(t, tt.with, b.figures(guarded))
			assert.ElementsMatch(t, tt.outcomes, b.outcomes(guarded))
			assert.Len(t, b.texts(guarded+" .waited"), tt.waits)
			assert.Empty(t, b.texts(unguarded+" .waited"))
			assert.Equal(t, []string{tt.why}, b.texts("#why"))

			if tt.scene == "twice" {
				answers := b.answers(guarded)
				assert.Contains(t, answers[0], "Hello alice,")
				assert.Equal(t, answers[0], answers[1])
				assert.Equal(t, []string{"same answer, no call"}, b.texts(".shared .answer"))
			}
		})
	}
}

func TestSceneCountsInterruptedAnswers(t *testing.T) {
	parallel(t)
	p := startPod(t, "-policy", "interrupt", "-model-delay", "60ms")
	b := openPage(t, p)
	// Each request waits for the previous response, so that it interrupts an answer that has begun.
	b.until(`((original, previous) => (window.fetch = (url, init) =>
		url === "/v1/chat/completions" ? (previous = Promise.resolve(previous).then(() => original(url, init))) : original(url, init), true))(fetch)`)

	b.runScene("crowd")
	b.assertModelCalls(p)
	assert.Equal(t, "3 model calls, 0 answers overlap, 2 stopped", b.figures(guarded))
	assert.Equal(t, []string{stopped}, b.texts("#why"))
}

func TestSceneMarksItsCountIfAStoppedMessageHasNoResponse(t *testing.T) {
	parallel(t)
	model := startProvider(t)
	b := openPage(t, startPod(t, "-policy", "interrupt", "-upstream", model.url))
	sendSecond := b.holdSecondRequest()

	b.click("[data-race=same]")
	receive(t, model.calls)
	sendSecond()
	receive(t, model.calls).finish("Hi")

	b.until(sceneIsDone)
	assert.Equal(t, "1+ model calls, 0 answers overlap, 1 stopped", b.figures(guarded))
	assert.Contains(t, b.texts("#why")[0], "It may have called the model too.")
}

func TestSceneCountsTheModelCallOfAStoppedAnswer(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t, "-model-delay", "1h"))
	b.until(`((original) => (window.fetch = (url, init) => {
		if (url === "/v1/chat/completions") window.sceneSession = init.headers["X-Session-ID"];
		return original(url, init);
	}, true))(fetch)`)
	b.click("[data-race=twice]")
	b.until(lanesAre(guarded, "[data-state=answering]", 2))

	b.until(`(fetch("/v1/sessions/" + sceneSession + "/stop", { method: "POST", headers: { "X-User-ID": "alice" } }), true)`)
	b.until(lanesAre(guarded, "[data-state=refused]", 2))
	assert.Equal(t, "1 model call, 0 answers overlap, 2 stopped", b.figures(guarded))
}

func TestSceneWithAnUpstreamCountsFailedCallsAndHasOneSide(t *testing.T) {
	parallel(t)
	model := startProvider(t)
	b := openPage(t, startPod(t, "-upstream", model.url))
	assert.Empty(t, b.texts(unguarded))

	b.click("[data-race=users]")
	receive(t, model.calls).fail(http.StatusInternalServerError)
	receive(t, model.calls).finish("Hi")

	b.until(sceneIsDone)
	assert.Equal(t, "2 model calls, 0 answers overlap, 1 got 500", b.figures(guarded))
	assert.Empty(t, model.calls)
}

func TestSceneDuringAnOutage(t *testing.T) {
	parallel(t)
	srv := redistest.Start(t)
	p := startPod(t, "-redis", srv.Addr())
	b := openPage(t, p)
	srv.Kill()

	b.runScene("crowd")
	b.assertModelCalls(p)
	assert.Equal(t, "0 model calls, 0 answers overlap, 3 got 503", b.figures(guarded))
	assert.Empty(t, b.texts(".waited"))
	assert.Equal(t, []string{"Rejected (503): the lock service is unavailable."}, b.texts("#why"))
}

func TestSceneReplays(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t, "-replay-prompts"))

	b.runScene("twice")
	assert.Equal(t, "1 model call, 0 answers overlap, 0 got 429", b.figures(guarded))
	first := b.answers(guarded)

	b.runScene("twice")
	assert.Equal(t, "0 model calls, 0 answers overlap, 0 got 429", b.figures(guarded))
	assert.Equal(t, first, b.answers(guarded))
	assert.Len(t, b.texts(".lane.shared"), 2)
	assert.Equal(t, []string{"200 replayed", "200 replayed"}, b.outcomes(guarded))
}

func TestSceneShowsQuotaErrors(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t, "-requests-per-minute", "1"))
	b.runScene("same")
	assert.ElementsMatch(t, []string{"200 leader", "429 Retry-After"}, b.outcomes(guarded))
	assert.Equal(t, []string{"Rejected (429): the limit is reached: 1 request per minute."}, b.texts("#why"))
}

func TestNetworkDelayIsNotDrawnAsAWait(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t, "-model-delay", "1h", "-wait", "1m"))
	b.until(`((original) => (window.fetch = (...args) => new Promise((resolve) => setTimeout(resolve, 500)).then(() => original(...args)), true))(fetch)`)

	b.click("[data-race=same]")
	b.until(lanesAre(guarded, ".counting", 1))

	const left = `(selector) => document.querySelector(selector).getBoundingClientRect().left`
	b.until(`((left) => left("#with .waited .waiting") >= left("#with .own .answer"))(` + left + `)`)
}

func TestResponseCorrectsADelayThatSeemedToBeAWait(t *testing.T) {
	parallel(t)
	srv := redistest.Start(t)
	model := startProvider(t)
	b := openPage(t, startPod(t, "-redis", srv.Addr(), "-upstream", model.url, "-wait", "1m"))
	sendSecond := b.holdSecondRequest()

	// The second request reaches the server only after the first answer has ended.
	b.click("[data-race=same]")
	first := receive(t, model.calls)
	first.send("one")
	b.until(lanesAre(guarded, ".counting", 1))
	first.finish("two")
	b.until(lanesAre(guarded, "[data-state=done]", 1))
	require.Eventually(t, func() bool { return len(srv.Keys("reqlock:*:lock")) == 0 }, 20*time.Second, 10*time.Millisecond)
	sendSecond()
	receive(t, model.calls).finish("three")

	b.until(sceneIsDone)
	assert.Equal(t, []string{"200 leader", "200 leader"}, b.outcomes(guarded))
	assert.Empty(t, b.texts(".waited"))
}

func TestAnotherSceneEndsTheRunningOne(t *testing.T) {
	parallel(t)
	// With -resume, the first answer keeps its lock after the disconnect.
	p := startPod(t, "-model-delay", "1h", "-wait", "1m", "-resume")
	b := openPage(t, p)
	b.click("[data-race=crowd]")
	b.until(lanesAre(unguarded, "[data-state=answering]", 3) + " && " + lanesAre(guarded, ".counting", 2))

	b.click("[data-race=twice]")
	b.until(figuresAre(unguarded, "2 model calls, 2 answers overlap, 0 got 429"))
	b.until(lanesAre(guarded, "[data-state=answering]", 2))
	assert.ElementsMatch(t, []string{"200 leader", "200 joined"}, b.outcomes(guarded))
	assert.Equal(t, []string{"A double click"}, b.texts("[data-race].primary"))
	assert.Equal(t, []string{""}, b.texts("#why"))
	require.Eventually(t, func() bool { return strings.Count(p.Output(), "path=/page/unguarded") == 3 }, 20*time.Second, 10*time.Millisecond, "the first scene has not ended")

	// A click on the running scene keeps its requests.
	b.until(`(window.lane = document.querySelector(".lane")) !== null`)
	b.click("[data-race=twice]")
	b.until(`lane.isConnected`)
}

func TestSceneDoesNotJoinItsAbandonedRun(t *testing.T) {
	t.Parallel()
	for _, flags := range []string{"-resume", "-resume -replay-prompts"} { // With -resume, an abandoned answer continues.
		t.Run(flags, func(t *testing.T) {
			parallel(t)
			b := openPage(t, startPod(t, strings.Fields("-model-delay 1h -wait 1m "+flags)...))
			b.click("[data-race=crowd]")
			b.until(lanesAre(guarded, ".counting", 2))
			b.click("[data-race=users]")

			b.click("[data-race=crowd]")
			b.until(lanesAre(guarded, "[data-state=answering]", 1))
			require.Equal(t, "1 model call, 0 answers overlap, 0 got 429", b.figures(guarded))

			// A waiting request can still get the lock, so its countdown promises no 429.
			b.until(lanesAre(guarded, ".counting", 2))
			assert.Regexp(t, `^at.most.\d+.s$`, b.texts(".counting .countdown")[0])
			assert.Equal(t, []string{"limit", "limit"}, b.texts(".counting .mark"))
		})
	}
}

func TestChatIsAnsweredDuringTheFlood(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t, "-model-delay", "1h", "-wait", "1h"))
	b.click("[data-race=crowd]")
	b.until(lanesAre(unguarded, "[data-state=answering]", 3) + " && " + lanesAre(guarded, ".counting", 2))

	b.say("hello")
	b.until(statusIs + `"leader: answering…"`)
}

// The model never ends its answers here, so the figures cannot depend on the model's speed.
func TestLabelsFitTheirBarsWithLargeTextOnAPhone(t *testing.T) {
	parallel(t)
	b := openTab(t)
	b.do(chromedp.EmulateViewport(360, 640), chromedp.Func(func(ctx context.Context, target *chromedp.Target) error {
		_, err := cdp.Call(ctx, target, cdppage.SetFontSizes, cdppage.SetFontSizesParams{FontSizes: &cdppage.FontSizes{Standard: 32}})
		return err
	}))
	b.load(startPod(t, "-model-delay", "1h"))

	b.click("[data-race=twice]")
	b.until(lanesAre(guarded, "[data-state=answering]", 2))
	b.until(`[...document.querySelectorAll("#with .answer")].every((e) => e.scrollWidth <= e.clientWidth && e.scrollHeight <= e.clientHeight)`)
	b.until(`document.documentElement.scrollWidth <= innerWidth`)
}

func TestFirstSceneShowsBothSidesOnAPhone(t *testing.T) {
	parallel(t)
	b := openTab(t)
	b.do(chromedp.EmulateViewport(360, 640))
	b.load(startPod(t, "-model-delay", "1h", "-wait", "10s"))

	b.click("[data-race]:first-child")
	b.until(figuresAre(unguarded, "3 model calls, 3 answers overlap, 0 got 429"))
	b.until(lanesAre(guarded, "[data-state=answering]", 1))
	b.until(`scrollY === 0 && document.querySelector("#with .sum").getBoundingClientRect().bottom < innerHeight`)
	b.until(`document.documentElement.scrollWidth <= innerWidth`)
}
