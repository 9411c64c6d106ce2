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
	"github.com/reqlock/reqlock/internal/testkit/redistest"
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

// Pub/Sub ignores databases, so this test also sends a Stop.
func TestBotsWithTheirOwnDatabasesShareNoChat(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	first := s.startPod(buildService(t), "REDIS_ADDR=redis://"+s.redis.Addr()+"/1")
	second := s.startPod(buildService(t), "REDIS_ADDR=redis://"+s.redis.Addr()+"/2")

	first.deliver(1, 7, "tea?")
	s.telegram.awaitPosts(1)
	second.deliver(1, 7, "slow milk?")
	s.model.awaitCall("slow milk?")
	assert.Equal(t, []string{"slow milk?"}, s.model.lastPrompt())

	first.deliver(2, 7, "slow tea?")
	s.model.awaitCall("slow tea?")
	first.deliver(3, 7, "/stop")
	s.telegram.awaitPosts(2)
	s.model.release()
	second.shutDown()
	assert.Contains(t, s.telegram.posts(), "7 2: slow milk")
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
	assert.Empty(t, s.telegram.updates.callTimes(), "A bot with a webhook does not poll.")
}

func TestStartAndHelpGetAFreeGreeting(t *testing.T) {
	s, a, b := start(t)
	commands := []string{"/start", "/start from-a-link", "/help@chat_bot"}
	for i, command := range commands {
		a.deliver(i, 7, command)
		b.deliver(i, 7, command)
		s.telegram.awaitPosts(i + 1)
		assert.Contains(t, s.telegram.posts()[i], "/stop")
	}
	assert.Empty(t, s.model.calls())

	a.deliver(9, 7, "/starter?")
	a.shutDown()
	b.shutDown()
	assert.Equal(t, []string{"/starter?"}, s.model.lastPrompt())
	assert.Len(t, s.telegram.posts(), len(commands)+1)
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

func TestBotPostsAgainAfterABadGateway(t *testing.T) {
	s, a, _ := start(t)
	s.telegram.failNextPosts(
		func(w http.ResponseWriter, _ *http.Request) {
			refuse(w, http.StatusTooManyRequests, "Too Many Requests: retry after 1", `,"parameters":{"retry_after":1}`)
		},
		proxyError(http.StatusBadGateway),
		func(w http.ResponseWriter, _ *http.Request) { refuse(w, http.StatusBadGateway, "Bad Gateway", "") },
	)

	a.deliver(1, 7, "tea?")
	a.shutDown()
	assert.Equal(t, []string{"7 1: tea"}, s.telegram.posts())
	assert.Len(t, s.model.calls(), 1)
}

func TestBotPostsAgainAfterARefusedConnection(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	network := redistest.NewProxy(t, strings.TrimPrefix(s.telegram.url, "http://"))
	direct := s.startPod(buildService(t), "TELEGRAM_API_URL=http://"+network.Addr())
	// net/http uses no proxy for a loopback address. The mock is also the proxy, so nothing resolves this name.
	proxied := s.startPod(buildService(t), "TELEGRAM_API_URL=http://telegram.invalid", "HTTP_PROXY="+network.Addr())

	network.Refuse(true)
	direct.deliver(1, 7, "tea?")
	s.model.awaitCall("tea?")
	proxied.deliver(2, 8, "milk?")
	s.model.awaitCall("milk?")
	time.Sleep(6 * time.Second)
	network.Refuse(false)

	direct.shutDown()
	proxied.shutDown()
	assert.ElementsMatch(t, []string{"7 1: tea", "8 2: milk"}, s.telegram.posts())
	assert.Len(t, s.model.calls(), 2)
}

func TestBotRepeatsNoPostThatMayHaveArrived(t *testing.T) {
	s, a, _ := start(t)
	failures := []http.HandlerFunc{
		func(w http.ResponseWriter, _ *http.Request) {
			refuse(w, http.StatusInternalServerError, "Internal Server Error", "")
		},
		proxyError(http.StatusGatewayTimeout),
		func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }, // cuts a reused connection
		func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }, // cuts a new connection
	}
	s.telegram.failNextPosts(failures...)

	for i := range failures {
		a.deliver(i, 7, "tea?")
	}
	a.shutDown()
	assert.Equal(t, len(failures), s.telegram.countAttempts())
	assert.Len(t, s.model.calls(), len(failures))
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

func TestBotKeepsTheOrderOfMessagesAcrossPods(t *testing.T) {
	s, a, b := start(t)
	a.deliver(1, 7, "slow 1")
	s.model.awaitCall("slow 1")
	a.deliver(2, 7, "slow 2")
	s.awaitWaiters(1)
	a.deliver(3, 7, "tea?")
	time.Sleep(500 * time.Millisecond) // Messages that arrive together can run in any order.
	b.deliver(4, 7, "milk?")
	s.awaitWaiters(2)

	a.deliver(5, 7, "/stop")
	s.model.awaitCall("slow 2")
	s.awaitWaiters(2) // The third message has reached Redis after the fourth.

	s.model.release()
	s.telegram.awaitPosts(4)
	assert.Equal(t, []string{"slow 1", "slow 2", "tea?", "milk?"}, s.model.calls())
}

// deliverBacklog lets six messages wait behind a slow answer, and returns all seven texts.
func deliverBacklog(s *site, p *pod) (texts []string) {
	texts = []string{"slow", "a", "b", "c", "d", "e", "f"}
	for i, text := range texts {
		p.deliver(i, 7, text)
		s.model.awaitCall("slow")
		time.Sleep(200 * time.Millisecond) // Messages that arrive together can run in any order.
	}
	s.awaitWaiters(1)
	return texts
}

func TestBotKeepsTheOrderOfMessagesWhileRedisIsSilent(t *testing.T) {
	s, a, _ := start(t)
	texts := deliverBacklog(s, a)

	a.link.Hold(true)
	s.model.release()
	a.WaitFor("chat lock:")
	time.Sleep(3 * time.Second)
	a.link.Hold(false)

	s.telegram.awaitPosts(len(texts))
	assert.Equal(t, texts, s.model.calls())
}

// An outage can also begin when a message already holds the chat's key.
func TestBotKeepsTheOrderOfMessagesWhileTheHistoryIsUnavailable(t *testing.T) {
	s, a, _ := start(t)
	texts := deliverBacklog(s, a)

	a.link.Delay(10 * time.Millisecond) // lets the outage end before all messages have tried
	admin := s.redis.Client()
	require.NoError(t, admin.Do(t.Context(), "acl", "setuser", "default", "-watch").Err())
	s.model.release()
	a.WaitFor("question not saved")
	require.NoError(t, admin.Do(t.Context(), "acl", "setuser", "default", "+watch").Err())

	s.telegram.awaitPosts(len(texts))
	assert.Equal(t, texts, s.model.calls())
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

// Without Pub/Sub, each message that waits in Redis polls for its key.
func TestBotKeepsABacklogAwayFromRedis(t *testing.T) {
	s := newSite(t) // not parallel, because its burst would slow down other tests
	require.NoError(t, s.redis.Client().Do(t.Context(), "acl", "setuser", "default", "resetchannels").Err())
	a := s.startPod(buildService(t))
	for i := range 200 { // more than the default queue of a key
		a.deliver(i, 7, "slow "+strconv.Itoa(i))
	}
	s.model.awaitCall("slow 0")

	before := a.link.Received()
	time.Sleep(2 * time.Second)
	assert.Less(t, a.link.Received()-before, 20_000, "bytes to Redis")
}

func TestWrongSettingStopsTheStartAndShowsNoSecret(t *testing.T) {
	t.Parallel()
	tg := startTelegram(t)
	for advice, env := range map[string][]string{
		"set TELEGRAM_WEBHOOK_SECRET":               {"TELEGRAM_BOT_TOKEN=1:hidden"},
		"set TELEGRAM_BOT_TOKEN":                    {"TELEGRAM_BOT_TOKEN=bot1:hidden", "TELEGRAM_WEBHOOK_SECRET=hidden"},
		"remove the quotes from TELEGRAM_BOT_TOKEN": {`TELEGRAM_BOT_TOKEN="1:hidden"`},
		"set TELEGRAM_POLLING":                      {"TELEGRAM_BOT_TOKEN=1:hidden", "TELEGRAM_POLLING=hidden"},
		"the token from BotFather":                  {"TELEGRAM_POLLING=1"},
		"or set TELEGRAM_POLLING=1":                 {"TELEGRAM_BOT_TOKEN=1:hidden", "TELEGRAM_POLLING=0"},
		"set REDIS_ADDR":                            {"REDIS_ADDR=redis://:hidden%@localhost"},
		"set OPENAI_BASE_URL":                       {"OPENAI_BASE_URL=localhost/hidden"},
	} {
		cmd := exec.Command(buildService(t))
		cmd.Env = append(env, "ADDR=127.0.0.1:0", "TELEGRAM_API_URL="+tg.url)
		p := proctest.Start(t, cmd)
		p.WaitFor(advice)
		assert.Equal(t, 1, p.ExitCode())
		assert.NotContains(t, p.Output(), "hidden")
	}
}
