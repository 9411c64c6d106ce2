package sockets_test

import (
	"net/http"
	"os/exec"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/proctest"
)

const noAnswer = "There is no answer. Please try again."

// The webhook has no guard, so these repetitions reach the bot's core, as they do in a bot that polls.
func TestRepeatedUpdateHasNoEffect(t *testing.T) {
	s, a, b := start(t)
	a.deliver(1, 7, "slow tea?")
	b.deliver(1, 7, "slow tea?")
	s.model.awaitCall("slow tea?")
	b.deliver(2, 7, "/stop@chat_bot")
	s.telegram.awaitPosts(1)

	a.deliver(3, 7, "slow milk?")
	s.model.awaitCall("slow milk?")
	a.deliver(2, 7, "/stop@chat_bot")
	a.deliver(1, 7, "slow tea?")
	s.model.release()
	s.telegram.awaitPosts(2)

	b.deliver(4, 7, "slow milk?") // the same text in a new update
	a.shutDown()
	b.shutDown()
	assert.Equal(t, []string{"7 1:\n\n(Stopped.)", "7 2: slow milk", "7 3: slow milk"}, s.telegram.posts())
}

func TestWebhookAnswersOnlyAUsersText(t *testing.T) {
	s, a, _ := start(t)
	update := textUpdate(1, 7, "tea?")

	for _, secret := range []string{"", "wrong", webhookSecret + "x"} {
		assert.Equal(t, http.StatusUnauthorized, a.callWebhook(secret, update))
	}
	assert.Equal(t, http.StatusBadRequest, a.callWebhook(webhookSecret, "tea?"))
	for _, change := range [][2]string{{`"is_bot":false`, `"is_bot":true`}, {`"message"`, `"edited_message"`}, {`"text"`, `"caption"`}, {`"from"`, `"sender_chat":{"id":-1},"from"`}} {
		assert.Equal(t, http.StatusOK, a.callWebhook(webhookSecret, strings.Replace(update, change[0], change[1], 1)))
	}

	a.deliver(1, 7, "milk?")
	a.shutDown()
	assert.Equal(t, []string{"7 1: milk"}, s.telegram.posts())
	assert.Equal(t, tokensPerAnswer, s.usedTokens("telegram:7"))
	assert.Zero(t, s.usedTokens("7"))
}

func TestLongAnswerArrivesWhole(t *testing.T) {
	s, a, _ := start(t)
	s.telegram.startFloodControlAfter(1)
	a.deliver(1, 7, "long?")
	a.shutDown()

	var text string
	for _, post := range s.telegram.posts() {
		text += strings.TrimPrefix(post, "7")
	}
	assert.Equal(t, 1000, strings.Count(text, " Grüße"), "No word is cut.")
	assert.Equal(t, strings.ReplaceAll("1:"+longAnswer, " ", ""), strings.ReplaceAll(text, " ", ""))
}

func TestBotReportsEachFailureOnce(t *testing.T) {
	s, a, _ := start(t)
	for i, text := range []string{"broke?", "cut?", "dropped?", "costly?", "tea?"} {
		a.deliver(i, 7, text)
		s.telegram.awaitPosts(i + 1)
	}

	a.shutDown()
	assert.Equal(t, []string{
		"7 " + noAnswer, "7 2:\n\n(This answer is incomplete.)", "7 3: dropped", "7 4: costly", "7 Your budget is too low for this message.",
	}, s.telegram.posts())
	assert.Contains(t, a.Output(), "/botTOKEN/sendMessage")
}

func TestBotFinishesItsAnswersAtShutdown(t *testing.T) {
	s, a, _ := start(t)
	a.deliver(1, 7, "slow?")
	s.model.awaitCall("slow?")
	a.deliver(2, 7, "tea?")

	a.Terminate()
	a.WaitFor("shutting down")
	s.model.release()
	assert.Zero(t, a.ExitCode())
	assert.Equal(t, []string{"7 1: slow", "7 2: tea"}, s.telegram.posts())
}

func TestBotLosesNoMessageInAnOutage(t *testing.T) {
	s, a, b := start(t)
	a.deliver(1, 7, "slow?")
	s.model.awaitCall("slow?")
	b.deliver(2, 7, "tea?")
	s.awaitWaiters(1)

	b.setOutage(true)
	b.WaitFor("chat lock:")
	late := textUpdate(3, 8, "milk?")
	assert.Equal(t, http.StatusServiceUnavailable, b.callWebhook(webhookSecret, late))
	b.deliver(4, 7, "/stop") // acknowledged, because its repetition would come too late
	s.model.release()
	s.telegram.awaitPosts(1)

	b.setOutage(false)
	s.telegram.awaitPosts(2)
	require.Eventually(t, func() bool { return b.callWebhook(webhookSecret, late) == http.StatusOK }, patience, time.Second)
	b.shutDown()
	assert.Equal(t, []string{"7 1: slow", "7 2: tea", "8 3: milk"}, s.telegram.posts())
}

// 300 messages exceed the queue of one key.
func TestBotAnswersABurst(t *testing.T) {
	const count = 300
	s, a, _ := start(t)
	for i := range count {
		a.deliver(i, 7, "slow "+strconv.Itoa(i))
	}
	a.deliver(count, 8, "tea?")
	s.telegram.awaitPosts(1) // Another user does not wait.

	s.model.release()
	s.telegram.awaitPosts(count + 1)
	a.shutDown()
	assert.Equal(t, count+1, len(s.telegram.posts()))
	assert.Equal(t, count+1, len(s.model.calls()))
}

func TestWrongSettingStopsTheStartAndShowsNoSecret(t *testing.T) {
	t.Parallel()
	for advice, env := range map[string][]string{
		"set TELEGRAM_WEBHOOK_SECRET":               {"TELEGRAM_BOT_TOKEN=1:hidden"},
		"set TELEGRAM_BOT_TOKEN":                    {"TELEGRAM_BOT_TOKEN=bot1:hidden", "TELEGRAM_WEBHOOK_SECRET=hidden"},
		"remove the quotes from TELEGRAM_BOT_TOKEN": {`TELEGRAM_BOT_TOKEN="1:hidden"`},
		"set REDIS_ADDR":                            {"REDIS_ADDR=redis://:hidden%@localhost"},
		"set OPENAI_BASE_URL":                       {"OPENAI_BASE_URL=localhost/hidden"},
	} {
		cmd := exec.Command(buildService(t))
		cmd.Env = append(env, "ADDR=127.0.0.1:0")
		p := proctest.Start(t, cmd)
		p.WaitFor(advice)
		assert.Equal(t, 1, p.ExitCode())
		assert.NotContains(t, p.Output(), "hidden")
	}
}
