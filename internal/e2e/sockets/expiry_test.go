package sockets_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// expireRecords deletes the n records of messages and updates, as Redis does after a day. The history stays.
func (s *site) expireRecords(n int) {
	s.t.Helper()
	records := s.redis.Keys("reqlock:{once:*}:replay:*")
	require.Len(s.t, records, n)
	require.NoError(s.t, s.redis.Client().Del(s.t.Context(), records...).Err())
}

func TestResendAfterItsRecordHasExpiredGetsTheReplyFromTheHistory(t *testing.T) {
	s, a, _ := start(t)
	ann := a.connect("ann")
	require.Equal(t, "[done]1: tea", ann.ask(question("m1", "tea?")))
	require.Equal(t, "[failed]2: ", ann.ask(question("m2", "cut?")))
	require.Equal(t, "[done]3: costly", ann.ask(question("m3", "costly?"))) // uses up the budget
	history := a.history("ann", "1")

	s.expireRecords(3)
	assert.Equal(t, "[done]1: tea", ann.ask(question("m1", "tea?")))
	assert.Equal(t, "[failed]2: ", ann.ask(question("m2", "cut?")))
	assert.Equal(t, "[done]3: costly", ann.ask(message{Chat: "1", ID: "m3", Text: "costly?", Watch: true}))
	assert.Equal(t, history, a.history("ann", "1"))
	assert.Len(t, s.model.calls(), 3)
}

func TestRepeatedUpdateAfterItsRecordHasExpiredDoesNotPayAgain(t *testing.T) {
	s, a, b := start(t)
	a.deliver(1, 7, "tea?")
	a.shutDown()

	s.expireRecords(2)
	b.deliver(1, 7, "tea?")
	b.shutDown()
	assert.Equal(t, []string{"7 1: tea", "7 1: tea"}, s.telegram.posts())
	assert.Len(t, s.model.calls(), 1)
}

func TestResendWithoutARecordRunsOnlyARecentUnansweredQuestion(t *testing.T) {
	s, a, _ := start(t)
	ann := a.connect("ann")
	require.Equal(t, "[done]1: tea", ann.ask(question("m0", "tea?")))

	// The first two turns have the format of 0.26.0.
	ago := func(d time.Duration) string { return time.Now().Add(-d).Format(time.RFC3339) }
	stored := fmt.Sprintf(`[{"id":"m1","question":"rice?","answer":"rice","ending":"stopped"},
		{"id":"m2","question":"soup?","answer":""},
		{"id":"m3","question":"milk?","answer":"","asked":%q},
		{"id":"m4","question":"cake?","answer":"","asked":%q}]`, ago(24*time.Hour), ago(time.Hour))
	require.NoError(t, s.redis.Client().Set(t.Context(), s.redis.Keys("turns:*")[0], stored, 0).Err())

	assert.Equal(t, "[stopped]rice", ann.ask(question("m1", "rice?")))
	assert.Equal(t, "[failed]", ann.ask(question("m2", "soup?")))
	assert.Equal(t, "[failed]", ann.ask(question("m3", "milk?")))
	assert.Equal(t, "[done]2: cake", ann.ask(question("m4", "cake?")))
	assert.Equal(t, []string{"rice? [stopped]rice", "soup? []", "milk? []", "cake? [done]2: cake"}, a.history("ann", "1"))
}

func TestResendRunsAQuestionThatWasSavedJustBeforeAnOutage(t *testing.T) {
	_, a, b := start(t)
	ann := a.connect("ann")
	require.Equal(t, "[done]1: tea", ann.ask(question("m1", "tea?")))

	a.link.Late("+QUEUED", time.Hour) // Redis saves the question, but the pod gets no reply.
	ann.send(question("m2", "rice?"))
	require.Eventually(t, func() bool { return len(b.history("ann", "1")) == 2 }, patience, 10*time.Millisecond)
	a.link.Late("", 0)
	a.link.CutAll()
	require.Equal(t, "[busy]", ann.last().String())

	assert.Equal(t, "[done]2: rice", ann.askUntilAnswered(question("m2", "rice?")))
}
