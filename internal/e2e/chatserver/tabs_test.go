//go:build !premerge

package chatserver

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

// These tests open the page in two real tabs.

func TestSceneDoesNotJoinTheRunOfAnotherTab(t *testing.T) {
	parallel(t)
	s := startService(t)
	first, second := openPage(t, s.pod), openPage(t, s.pod)

	first.click("[data-race=twice]")
	firstTokens := receive(t, s.runs)
	first.until(lanesAre(guarded, "[data-state=answering]", 2))

	s.switchPod()
	second.click("[data-race=twice]")
	secondTokens := receive(t, s.runs)
	second.until(lanesAre(guarded, "[data-state=answering]", 2))
	assert.Equal(t, "1 model call, 0 answers overlap, 0 got 429", second.figures(guarded))

	secondTokens <- "Hi"
	close(secondTokens)
	close(firstTokens)
	second.until(sceneIsDone)
	assert.Equal(t, []string{"Hi", "Hi"}, second.answers(guarded))
	assert.Empty(t, s.runs, "the model ran again")
}

func TestChatsOnTwoPodsShareTheLock(t *testing.T) {
	parallel(t)
	srv := redistest.Start(t)
	model := startProvider(t)
	args := []string{"-redis", srv.Addr(), "-upstream", model.url, "-wait", "1m"}
	first, second := openPage(t, startPod(t, args...)), openPage(t, startPod(t, args...))
	assert.Contains(t, first.texts("main")[0], "two different messages, even if their text is the same")

	first.say("hello")
	call := receive(t, model.calls)
	second.say("hello")
	require.Eventually(t, func() bool { return len(srv.Keys("reqlock:*:queue")) == 1 }, 20*time.Second, 10*time.Millisecond)
	assert.Empty(t, model.calls, "the answers overlap")

	call.finish("one")
	receive(t, model.calls).send("two")
	second.untilAnswer("two", "queued: answering…")
}
