//go:build !premerge

package chatserver

import (
	"context"
	"net/http"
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
