//go:build !premerge

package pacing

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/middleware/pace"
)

// measure runs a load on a new fleet, and logs the result.
func measure(t *testing.T, tg target, factor float64, l load) (r result) {
	withRedis := *redisFlag || l.outage > 0
	bubble.Test(t, func(t *testing.T) { r = startFleet(t, tg, factor, withRedis).run(t, l) })

	setUp := "SDK alone"
	if factor != sdkAlone {
		setUp = fmt.Sprintf("paced at %.2g times the limit", factor)
	}
	t.Logf("%v, %+v, %s: %.1f %% of users answered in %.1f s, %.0f %% of the limit used; the job got %.0f %% of the rest, and %d of its calls failed",
		tg, l, setUp, r.answered, r.latency.Seconds(), r.used, r.jobGot, r.failedJobCalls)
	return r
}

// comparedTargets returns the targets for the comparisons with the SDK alone. Its retries make most runs slow.
func comparedTargets() []target {
	return testkit.Size([]target{{azure, true}}, targets())
}

func TestUsersAreAnsweredBesideAQueuedJob(t *testing.T) {
	var answered, used float64
	for _, tg := range targets() {
		r := measure(t, tg, trueLimit, load{users: 0.3, workers: 50, queued: true})
		assert.GreaterOrEqual(t, r.answered, 90.0, tg)
		assert.Empty(t, r.warnings, tg)
		answered += r.answered
		used += r.used
	}

	count := float64(len(targets()))
	assert.GreaterOrEqual(t, answered/count, 95.0)
	assert.GreaterOrEqual(t, used/count, 80.0)
}

func TestMarkedUsersAreAnsweredBesideAQueuedJob(t *testing.T) {
	for _, tg := range testkit.Size([]target{{azure, false}, {qwen, false}}, targets()) {
		r := measure(t, tg, trueLimit, load{users: 0.3, usersQueued: true, workers: 200, queued: true})
		assert.GreaterOrEqual(t, r.answered, 95.0, tg)
		assert.Empty(t, r.warnings, tg)
	}
}

// Users take 30 % of the limit on output.
func TestJobKeepsToAnthropicsLimitOnOutput(t *testing.T) {
	for _, factor := range []float64{0.5, 0.2} {
		strict := vendor{name: fmt.Sprintf("Anthropic with %v times the output", factor), tokens: anthropicTokens(factor), retryAfter: true}
		r := measure(t, target{strict, true}, trueLimit, load{users: 0.3 * factor, workers: 50, queued: true})
		assert.GreaterOrEqual(t, r.answered, 99.0, factor)
		assert.GreaterOrEqual(t, r.used, 80.0, factor)
		assert.Empty(t, r.warnings, factor)
	}
}

func TestCachedDocumentLeavesAnthropicsLimitToTheJob(t *testing.T) {
	for _, users := range []float64{0.05, 0.3, 0.7} {
		r := measure(t, target{anthropic, true}, trueLimit, load{users: users, document: 20_000, workers: 50, queued: true})
		assert.GreaterOrEqual(t, r.answered, 99.0, users)
		assert.GreaterOrEqual(t, r.jobGot, 90.0, users)
		assert.Empty(t, r.warnings, users)
	}
}

// The manual gives this advice for a limit that also counts output.
func TestPromptsShareOfACombinedLimitProtectsUsers(t *testing.T) {
	for _, v := range []vendor{gateway, azure, qwen} {
		promptsShare := meanPrompt / v.tokens[0].count(averageCall())
		r := measure(t, target{v, true}, promptsShare, load{users: 0.3, workers: 50, queued: true})
		assert.GreaterOrEqual(t, r.answered, 99.0, v.name)
		assert.Empty(t, r.warnings, v.name)
	}
}

func TestJobWithoutItsMarkGetsAWarning(t *testing.T) {
	for _, tg := range comparedTargets() {
		r := measure(t, tg, trueLimit, load{users: 0.3, workers: 50})
		assert.Contains(t, r.warnings, "provider_limit", tg)
		assert.Contains(t, r.warnings, "pace.Queued", tg)
	}
}

func TestWrongLimitIsNoWorseThanTheSDKAlone(t *testing.T) {
	for _, tg := range comparedTargets() {
		alone := measure(t, tg, sdkAlone, load{users: 0.3, workers: 50})
		for _, factor := range []float64{0.5, 2} {
			paced := measure(t, tg, factor, load{users: 0.3, workers: 50, queued: true})
			assertNoWorse(t, alone, paced, tg)
		}
	}
}

func TestUnmarkedCallsFareAsWithTheSDKAlone(t *testing.T) {
	for _, tg := range comparedTargets() {
		for _, users := range testkit.Size([]float64{1.5}, []float64{0.3, 0.9, 1.5}) {
			alone := measure(t, tg, sdkAlone, load{users: users})
			paced := measure(t, tg, trueLimit, load{users: users})
			assertNoWorse(t, alone, paced, tg)
			if healthy := paced.answered >= 95; healthy {
				assert.Empty(t, paced.warnings, tg)
			}
		}
	}
}

// assertNoWorse allows for the SDK's random back-off.
func assertNoWorse(t *testing.T, alone, paced result, tg target) {
	t.Helper()
	assert.GreaterOrEqual(t, paced.answered, alone.answered-5, tg)
	assert.LessOrEqual(t, paced.latency, alone.latency*6/5, tg)
}

func TestQueuedBurstIsAnswered(t *testing.T) {
	for _, tg := range targets() {
		bubble.Test(t, func(t *testing.T) {
			answered, refused := startFleet(t, tg, sdkAlone, *redisFlag).burst(t.Context())
			t.Logf("%v, SDK alone: %d answered, %d refused", tg, answered, refused)

			answered, refused = startFleet(t, tg, trueLimit, *redisFlag).burst(pace.Queued(t.Context()))
			t.Logf("%v, queued: %d answered, %d refused", tg, answered, refused)
			assert.Equal(t, 100, answered, tg)
			assert.LessOrEqual(t, refused, 5, tg)
		})
	}
}
