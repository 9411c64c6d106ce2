package sockets_test

import (
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestOnlyAResendGetsAnEarlierAnswer(t *testing.T) {
	s, a, b := start(t)
	ann, annOnB, bob := a.connect("ann"), b.connect("ann"), b.connect("bob")

	assert.Equal(t, "[done]1: tea", ann.ask(question("m1", "tea?")))
	assert.Equal(t, "[done]1: tea", annOnB.ask(question("m1", "tea?")), "a resend")
	assert.Equal(t, "[done]2: tea", bob.ask(question("m1", "tea?")), "another user")
	assert.Equal(t, "[done]3: tea", annOnB.ask(question("m2", "tea?")), "another ID")
	assert.Equal(t, "[done]4: milk", annOnB.ask(question("m1", "milk?")), "another text")
	assert.Equal(t, []string{"tea?", "1: tea", "tea?", "3: tea", "milk?"}, s.model.lastPrompt())
	assert.Equal(t, "[done]5: tea", annOnB.ask(message{Chat: "2", ID: "m1", Text: "tea?"}), "another chat")

	assert.Equal(t, []string{"tea? [done]1: tea", "tea? [done]3: tea", "milk? [done]4: milk"}, a.history("ann", "1"))
	assert.Equal(t, 4*tokensPerAnswer, s.usedTokens("ann"))
	assert.Equal(t, tokensPerAnswer, s.usedTokens("bob"))

	assert.Equal(t, "[done]6: ", ann.ask(question("m3", "")), "an empty text")
	assert.Equal(t, "[done]7: ", bob.ask(question("m3", "")))
	assert.Equal(t, "[done]6: ", ann.ask(question("m3", "")))
}

func TestAnswerOmitsTheThoughtsInAListOfContent(t *testing.T) {
	_, a, _ := start(t)
	assert.Equal(t, "[done]1: very thoughtful", a.connect("ann").ask(question("m1", "thoughtful?")))
}

func TestWatchGetsTheLastReplyWithoutAModelCall(t *testing.T) {
	s, a, b := start(t)
	ann, annOnB := a.connect("ann"), b.connect("ann")
	watch := message{Chat: "1", ID: "m1", Text: "slow?", Watch: true}

	assert.Equal(t, "[failed]", annOnB.ask(watch), "a question without a record")
	assert.Empty(t, s.model.calls())
	assert.Empty(t, a.history("ann", "1"))

	ann.start(question("m1", "slow?"))
	annOnB.send(watch)
	s.awaitWaiters(1)
	s.model.release()
	assert.Equal(t, "[done]1: slow", annOnB.last().String())
	assert.Equal(t, "[failed]", a.connect("bob").ask(watch), "another user")
	assert.Len(t, s.model.calls(), 1)
}

// These messages must not get "busy", because the page would resend them forever.
func TestInvalidMessageFailsWithoutAModelCall(t *testing.T) {
	s, a, _ := start(t)
	ann := a.connect("ann")

	assert.Equal(t, "[failed]", ann.ask(question("", "tea?")), "no ID")
	assert.Equal(t, "[failed]", ann.ask(message{ID: "m1", Text: "tea?"}), "no chat")
	assert.Equal(t, "[failed]", ann.ask(message{Chat: strings.Repeat("1", 5000), ID: "d1", Delete: true}), "a long chat")
	assert.Equal(t, "[failed]", ann.ask(question("m1", strings.Repeat("a", 30_001))), "a long question")
	assert.Empty(t, s.model.calls())
	assert.Empty(t, a.history("ann", "1"))

	ann.send(message{Stop: true})
	assert.Equal(t, "[done]1: tea", ann.ask(question("m1", "tea?")), "after a Stop without a chat")
}

func TestUserCannotReadStopOrDeleteAnothersChat(t *testing.T) {
	s, a, _ := start(t)
	ann, bob := a.connect("ann"), a.connect("bob")
	require.Equal(t, "[done]1: tea", ann.ask(question("m1", "tea?")))
	ann.start(question("m2", "slow?"))

	assert.Empty(t, a.history("bob", "1"))
	assert.Equal(t, http.StatusUnauthorized, a.get("nobody", "/chats/1").StatusCode)

	require.NoError(t, bob.WriteJSON(map[string]string{"user": "ann", "chat": "1", "id": "m1", "text": "tea?"}))
	assert.Equal(t, "[done]3: tea", bob.last().String())
	assert.Equal(t, []string{"tea?"}, s.model.lastPrompt())

	bob.send(stop)
	assert.Equal(t, "[deleted]", bob.ask(deletion))
	s.model.release()
	assert.Equal(t, "[done]2: slow", ann.last().String())
	assert.Len(t, a.history("ann", "1"), 2)
}

func TestResendOfAFailedMessageDoesNotPayAgain(t *testing.T) {
	s, a, b := start(t)
	ann, annOnB := a.connect("ann"), b.connect("ann")

	for _, step := range []struct{ text, want string }{
		{"cut?", "[failed]1: "},
		{"endless?", "[failed]2: endless"},
		{"broke?", "[failed]"}, // The provider's 429 is not the user's limit.
	} {
		assert.Equal(t, step.want, ann.ask(question("m1", step.text)))
		assert.Equal(t, step.want, annOnB.ask(question("m1", step.text)))
	}
	assert.Equal(t, []string{"cut?", "endless?", "broke?"}, s.model.calls())

	assert.Equal(t, "[failed]", ann.ask(question("m2", "broke?")))
	assert.Equal(t, []string{"cut? [failed]1: ", "endless? [failed]2: endless", "broke? [failed]"}, a.history("ann", "1"))

	assert.Equal(t, "[done]5: tea", ann.ask(question("m3", "tea?")))
	assert.NotContains(t, s.model.lastPrompt(), "broke?")
}

func TestCallThatExceedsTheBudgetGetsLimit(t *testing.T) {
	s, a, _ := start(t)
	ann := a.connect("ann")
	require.Equal(t, "[done]1: thrifty", ann.ask(question("m1", "thrifty?")))

	assert.Equal(t, "[limit]", ann.ask(question("m2", "tea?")))
	assert.Equal(t, "[done]1: thrifty", ann.ask(question("m1", "thrifty?")), "A resend needs no budget.")
	assert.Equal(t, []string{"thrifty? [done]1: thrifty", "tea? [limit]"}, a.history("ann", "1"))
	assert.Len(t, s.model.calls(), 1)
}

func TestLongChatKeepsItsPromptAndHistoryBounded(t *testing.T) {
	s, a, _ := start(t)
	ann := a.connect("ann")
	for i := range 52 {
		require.Contains(t, ann.ask(question(strconv.Itoa(i), strings.Repeat("a", 1000))), "[done]")
	}

	assert.Len(t, a.history("ann", "1"), 50)
	assert.Len(t, s.model.lastPrompt(), 2*11+1, "Eleven turns fit into 24,000 bytes.")
}

func TestResendAfterADisconnectGetsTheWholeAnswer(t *testing.T) {
	s, a, b := start(t)
	first := a.connect("ann")
	first.start(question("m1", "slow?"))
	first.Close()

	second := b.connect("ann")
	assert.Equal(t, "[busy]", second.ask(question("m1", "slow?")))
	s.model.release()
	assert.Equal(t, "[done]1: slow", second.ask(question("m1", "slow?")))
	assert.Len(t, s.model.calls(), 1)
}

func TestResendAndStopMakeOneCall(t *testing.T) {
	s, a, b := start(t)
	for i, other := range []*pod{a, b} {
		m := question(strconv.Itoa(i), "slow?")
		first := a.connect("ann")
		first.start(m)
		first.Close()

		second := other.connect("ann")
		second.send(m)
		second.send(stop)
		require.Equal(t, "[stopped]"+strconv.Itoa(i+1)+": ", second.last().String())
	}
	assert.Equal(t, []string{"slow? [stopped]1: ", "slow? [stopped]2: "}, a.history("ann", "1"))
	assert.Len(t, s.model.calls(), 2)
}

// With a distant Redis, a Stop can arrive between any two steps of a message.
func TestEarlyStopFailsNoMessage(t *testing.T) {
	s, a, _ := start(t)
	a.link.Delay(10 * time.Millisecond)
	ann, stopper := a.connect("ann"), a.connect("ann")

	const count = 12
	for i := range count {
		m := question(strconv.Itoa(i), strconv.Itoa(i)+"?")
		ann.send(m)
		time.Sleep(time.Duration(i) * 15 * time.Millisecond)
		stopper.send(stop)
		assert.Contains(t, []string{"busy", "stopped", "done"}, ann.last().Kind)
		assert.Regexp(t, `^\[(stopped|done)]`, ann.askUntilAnswered(m))
	}

	calls := map[string]int{}
	for _, text := range s.model.calls() {
		calls[text]++
		assert.Equal(t, 1, calls[text], text)
	}
}

func TestResendDuringAnOutageDoesNotPayAgain(t *testing.T) {
	s, a, b := start(t)
	require.Equal(t, "[done]1: tea", a.connect("ann").ask(question("m1", "tea?")))

	ann := b.connect("ann")
	b.link.BlackHole(true)
	assert.Equal(t, "[busy]", ann.ask(question("m1", "tea?")))
	assert.Equal(t, "[busy]", ann.ask(question("m2", "rice?")))
	assert.Equal(t, "[busy]", ann.ask(deletion))

	b.link.BlackHole(false)
	assert.Equal(t, "[done]1: tea", ann.askUntilAnswered(question("m1", "tea?")))
	assert.Equal(t, "[done]2: rice", ann.askUntilAnswered(question("m2", "rice?")))
	assert.Equal(t, 2*tokensPerAnswer, s.usedTokens("ann"))
}

func TestAnswerIsNotSavedAfterItsLockIsLost(t *testing.T) {
	s, a, b := start(t)
	ann := a.connect("ann")
	ann.start(question("m1", "slow?"))

	for _, key := range s.redis.Keys("reqlock:*:lock") {
		require.NoError(t, s.redis.Client().Del(t.Context(), key).Err())
	}
	assert.Equal(t, "[done]2: milk", b.connect("ann").ask(question("m2", "milk?")))

	assert.Equal(t, "[failed]1: ", ann.last().String())
	assert.Equal(t, []string{"slow? []", "milk? [done]2: milk"}, b.history("ann", "1"))
}

func TestResendAfterACrashDoesNotPayAgain(t *testing.T) {
	s, a, b := start(t)
	a.connect("ann").start(question("m1", "slow?"))
	a.Kill()

	ann := b.connect("ann")
	assert.Equal(t, "[failed]", ann.askUntilAnswered(question("m1", "slow?")))
	assert.Equal(t, "[done]2: milk", ann.ask(question("m2", "milk?")))
	assert.Equal(t, []string{"slow?", "milk?"}, s.model.calls())
}

// setHistoryOutage lets Redis refuse the history, while it still serves reqlock.
func (s *site) setHistoryOutage(on bool) {
	keys := map[bool]string{true: "~reqlock:*", false: "~*"}[on]
	require.NoError(s.t, s.redis.Client().Do(s.t.Context(), "ACL", "SETUSER", "default", "resetkeys", keys).Err())
}

func TestShortOutageOfTheHistoryLosesNoMessage(t *testing.T) {
	s, a, _ := start(t)
	ann := a.connect("ann")
	s.setHistoryOutage(true)
	assert.Equal(t, "[busy]", ann.ask(question("m1", "slow?")))
	s.setHistoryOutage(false)
	ann.start(question("m1", "slow?"))

	s.setHistoryOutage(true)
	require.NoError(t, s.redis.Client().ACLLogReset(t.Context()).Err())
	s.model.release()
	require.Eventually(t, func() bool { return len(s.redis.Client().ACLLog(t.Context(), 1).Val()) > 0 }, patience, 10*time.Millisecond)
	s.setHistoryOutage(false)

	assert.Equal(t, "[done]1: slow", ann.last().String())
	assert.Equal(t, []string{"slow? [done]1: slow"}, a.history("ann", "1"))
}

func TestAnswerIsSavedAfterRedisHasLostItsQuestion(t *testing.T) {
	s, a, _ := start(t)
	ann := a.connect("ann")
	ann.start(question("m1", "slow?"))

	require.NoError(t, s.redis.Client().Del(t.Context(), s.redis.Keys("turns:*")...).Err())
	s.model.release()
	assert.Equal(t, "[done]1: slow", ann.last().String())
	assert.Equal(t, []string{"slow? [done]1: slow"}, a.history("ann", "1"))
}

func TestLateWriteDoesNotCreateADeletedChatAgain(t *testing.T) {
	s, a, b := start(t)
	ann := a.connect("ann")
	ann.start(question("m1", "slow?"))

	// A deletion arrives between the read and the write of the history, as it can after the lock has expired.
	a.link.Late(`"question":"slow?"`, 2*time.Second)
	s.model.release()
	require.Eventually(t, func() bool { return s.redis.Commands("watch")["watch"] >= 2 }, patience, 10*time.Millisecond)
	require.NoError(t, s.redis.Client().Set(t.Context(), s.redis.Keys("turns:*")[0], "deleted", 0).Err())

	assert.Equal(t, "[failed]1: slow", ann.last().String())
	assert.Equal(t, http.StatusGone, b.get("ann", "/chats/1").StatusCode)
}

func TestAnswerThatIsNotSavedFails(t *testing.T) {
	s, a, _ := start(t)
	ann := a.connect("ann")
	ann.start(question("m1", "slow?"))

	s.setHistoryOutage(true)
	s.model.release()
	assert.Equal(t, "[failed]1: slow", ann.last().String())
	assert.Equal(t, "[failed]1: slow", ann.ask(question("m1", "slow?")))
	assert.Equal(t, "[failed]", ann.ask(deletion))
	assert.Len(t, s.model.calls(), 1)
}

func TestDeletionOutlastsTheMessagesThatWait(t *testing.T) {
	s, a, b := start(t)
	ann := a.connect("ann")
	ann.start(question("m1", "slow?"))
	b.connect("ann").send(question("m2", "slower?"))
	s.awaitWaiters(1)

	annOnB := b.connect("ann")
	assert.Equal(t, "[deleted]", annOnB.ask(deletion))
	assert.Equal(t, "[stopped]1: ", ann.last().String())
	assert.Equal(t, "[deleted]", annOnB.ask(deletion), "a resend")

	assert.Equal(t, "[failed]", ann.ask(question("m3", "late?")))
	assert.NotContains(t, s.model.calls(), "late?")
	assert.Equal(t, http.StatusGone, a.get("ann", "/chats/1").StatusCode)
}
