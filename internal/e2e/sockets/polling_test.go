package sockets_test

import (
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var pollingEnv = []string{"TELEGRAM_POLLING=1", "TELEGRAM_WEBHOOK_SECRET="}

// A pollingSite has pods that poll. Each of its questions comes from another user.
type pollingSite struct {
	*site
	updates   *updateQueue
	questions []string // User 1 has asked the first.
}

func newPollingSite(t *testing.T) *pollingSite {
	t.Parallel()
	s := newSite(t)
	return &pollingSite{site: s, updates: s.telegram.updates}
}

func (s *pollingSite) startPoller() *pod { return s.startPod(buildService(s.t), pollingEnv...) }

func (s *pollingSite) startTwoPollers() (holder, other *pod) {
	holder = s.startPoller()
	holder.WaitFor("polling Telegram")
	return holder, s.startPoller()
}

func (s *pollingSite) ask(count int, prefix string) {
	for range count {
		user := len(s.questions) + 1
		text := fmt.Sprint(prefix, " ", user)
		s.questions = append(s.questions, text)
		s.updates.add(user, text)
	}
}

func (s *pollingSite) awaitModelCalls() {
	s.t.Helper()
	for _, text := range s.questions {
		s.model.awaitCall(text)
	}
}

// assertAnsweredOnce shuts the pods down. Each question must then have one model call, and each user from firstUser on one post.
func (s *pollingSite) assertAnsweredOnce(firstUser int, pods ...*pod) {
	s.t.Helper()
	s.updates.awaitConfirmed()
	for _, p := range pods {
		p.shutDown()
	}
	assert.ElementsMatch(s.t, s.questions, s.model.calls())

	var want, got []string
	for user := firstUser; user <= len(s.questions); user++ {
		want = append(want, strconv.Itoa(user))
	}
	for _, post := range s.telegram.posts() {
		user, _, _ := strings.Cut(post, " ")
		got = append(got, user)
	}
	assert.ElementsMatch(s.t, want, got)
}

func TestPollingSurvivesARestart(t *testing.T) {
	s := newPollingSite(t)
	s.ask(10, "slow")
	s.updates.failNext(nil, neverRespond) // The next holder gets these updates again.
	a, b := s.startTwoPollers()
	s.updates.awaitCalls(2)

	b.shutDown()
	a.Terminate()
	a.WaitFor("shutting down")
	s.ask(10, "tea")
	s.model.release()
	require.Zero(t, a.ExitCode())

	a, b = s.startTwoPollers()
	s.assertAnsweredOnce(1, a, b)
}

func TestPollingMovesToAnotherPodDuringADeployment(t *testing.T) {
	s := newPollingSite(t)
	a, b := s.startTwoPollers()

	a.link.Delay(10 * time.Millisecond) // lets the signal arrive within a batch
	s.ask(10, "slow")
	s.model.awaitCall("slow 1")
	a.Terminate()
	b.WaitFor("polling Telegram")
	s.awaitModelCalls()

	c := s.startPoller()
	s.ask(5, "slow")
	b.Terminate()
	d := s.startPoller()
	s.ask(5, "slow")
	s.awaitModelCalls()
	assert.Empty(t, s.telegram.posts(), "The old pods are still answering.")

	s.model.release()
	assert.Zero(t, a.ExitCode())
	assert.Zero(t, b.ExitCode())
	s.assertAnsweredOnce(1, c, d)
	assert.NotContains(t, strings.Join(s.telegram.posts(), " "), "incomplete")
	assert.NotContains(t, a.Output()+b.Output()+c.Output()+d.Output(), "Conflict")
}

func TestPollingSurvivesTenSecondsWithoutRedis(t *testing.T) {
	s := newPollingSite(t)
	a, b := s.startTwoPollers()
	s.ask(5, "slow")
	s.awaitModelCalls()
	s.updates.awaitConfirmed()

	a.setOutage(true)
	b.setOutage(true)
	s.ask(15, "tea")
	s.updates.add(99, "a photo", `"text"`, `"caption"`) // Confirming it would confirm the questions too.
	time.Sleep(10 * time.Second)
	assert.Equal(t, 16, s.updates.countUnconfirmed())

	a.setOutage(false)
	b.setOutage(false)
	s.model.release()
	s.assertAnsweredOnce(1, a, b)
}

func TestPollingRepeatsNoCallAfterACrash(t *testing.T) {
	s := newPollingSite(t)
	s.ask(10, "slow")
	s.updates.failNext(nil, neverRespond) // The next holder gets these updates again.
	a, b := s.startTwoPollers()
	s.updates.awaitCalls(2)
	s.awaitModelCalls()

	a.Kill()
	s.ask(10, "tea")
	s.assertAnsweredOnce(11, b) // The running answers are lost.
}

func TestPollerPausesAfterErrorsAndKeepsItsKey(t *testing.T) {
	s := newPollingSite(t)
	s.updates.failNext(
		func(w http.ResponseWriter, _ *http.Request) {
			refuse(w, http.StatusConflict, "Conflict: can't use getUpdates method while webhook is active", "")
		},
		func(w http.ResponseWriter, _ *http.Request) {
			refuse(w, http.StatusTooManyRequests, "Too Many Requests: retry after 5", `,"parameters":{"retry_after":5}`)
		},
		func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) },
	)
	s.ask(1, "tea")
	a, b := s.startTwoPollers()
	s.assertAnsweredOnce(1, b, a)

	calls := s.updates.callTimes()
	for i, pause := range []time.Duration{3 * time.Second, 5 * time.Second, 3 * time.Second} {
		assert.GreaterOrEqual(t, calls[i+1].Sub(calls[i]), pause)
	}
	assert.Contains(t, a.Output(), "call deleteWebhook")
	assert.Contains(t, a.Output(), "/botTOKEN/getUpdates")
	assert.NotContains(t, b.Output(), "polling Telegram")
}

func TestPollerNamesAWrongSetting(t *testing.T) {
	s := newPollingSite(t)
	wrongToken := s.startPod(buildService(t), "TELEGRAM_POLLING=1", "TELEGRAM_BOT_TOKEN=1:wrong")
	wrongToken.WaitFor("check TELEGRAM_BOT_TOKEN")

	a := s.startPoller() // Another bot has another key.
	s.updates.awaitCalls(1)
	s.startPod(buildService(t), "TELEGRAM_POLLING=1", "REDIS_ADDR=")
	a.WaitFor("the same REDIS_ADDR")
}

func TestPollerReadsALargeBacklog(t *testing.T) {
	s := newPollingSite(t)
	for range 110 { // The first 100 have 4 MiB.
		s.updates.add(99, strings.Repeat("a", 4<<20/100), `"text"`, `"caption"`)
	}
	s.ask(1, "tea")
	s.assertAnsweredOnce(1, s.startPoller())
}

func TestPollerHasNoWebhookAndKeepsItsTokenOutOfRedis(t *testing.T) {
	s := newPollingSite(t)
	p := s.startPoller()
	p.WaitFor("polling Telegram")

	assert.Equal(t, http.StatusMethodNotAllowed, p.callWebhook("", textUpdate(1, 7, "tea?")))
	assert.NotEmpty(t, s.redis.Keys("*telegram-poller*123456*"))
	assert.Empty(t, s.redis.Keys("*"+botSecret+"*"))
}
