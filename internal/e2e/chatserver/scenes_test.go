package chatserver

import (
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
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
