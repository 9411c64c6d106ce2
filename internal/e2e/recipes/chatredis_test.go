package recipes_test

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// These tests run the code of existing-chat.md on a real Redis. The users ann and bob both have a chat with the ID 1.

// awaitFollowers waits until n requests follow a leader. It reads the stacks of the whole process,
// because a follower has no visible effect until its leader responds. So callers must be serial.
func awaitFollowers(t *testing.T, n int) {
	t.Helper()
	stacks := make([]byte, 4<<20)
	require.Eventually(t, func() bool {
		return bytes.Count(stacks[:runtime.Stack(stacks, true)], []byte("join.(*viewer).follow(")) == n
	}, testkit.LongTimeout, 10*time.Millisecond, "want %d followers", n)
}

func (s *chatService) assertCharged(t *testing.T, user string, answers int) {
	t.Helper()
	assert.EventuallyWithT(t, func(c *assert.CollectT) {
		assert.Equal(c, answers*tokensPerAnswer, s.usedTokens(t, user))
	}, testkit.LongTimeout, 10*time.Millisecond, user)
}

func TestChatChargesEachUsersDoubleClickOnce(t *testing.T) {
	for _, route := range []string{"messages", "json", "regenerate"} {
		t.Run(route, func(t *testing.T) {
			s := &chatService{}
			s.startOnRedis(t)
			to := sitetest.Path("/chats/1/" + route)
			if route == "regenerate" {
				s.save("ann/1", "slow?", "old")
				s.save("bob/1", "slow?", "old")
			}

			ann := s.startAsking(0, "slow?", to)
			s.model.awaitCalls(t, 1)
			bob := s.startAsking(1, "slow?", to, asBob)
			s.model.awaitCalls(t, 2) // Bob neither waits for Ann nor follows her.

			annAgain := s.startAsking(1, "slow?", to)
			bobAgain := s.startAsking(1, "slow?", to, asBob)
			awaitFollowers(t, 2)
			close(s.model.finish)

			assert.Equal(t, []string{"1: slow[done]", "1: slow[done]"}, []string{<-ann, <-annAgain})
			assert.Equal(t, []string{"2: slow[done]", "2: slow[done]"}, []string{<-bob, <-bobAgain})
			assert.Equal(t, []string{"slow?", "1: slow"}, s.messages("ann"))
			assert.Equal(t, []string{"slow?", "2: slow"}, s.messages("bob"))
			assert.EqualValues(t, 2, s.model.calls.Load())
			s.assertCharged(t, "ann", 1)
			s.assertCharged(t, "bob", 1)
		})
	}
}

func TestChatFinishesAnAnswerAfterAReload(t *testing.T) {
	t.Parallel()
	s := &chatService{model: chatModel{answerTime: 3 * time.Second}} // longer than the detach for a Stop button
	s.startOnRedis(t)

	tab, reload := context.WithCancel(t.Context())
	defer reload()
	ann := s.startAsking(0, "slow?", sitetest.Context(tab))
	s.model.awaitCalls(t, 1)
	reload()
	<-ann

	bob := s.startAsking(1, "slow?", asBob)
	s.model.awaitCalls(t, 2)
	close(s.model.finish)
	assert.Equal(t, "2: slow[done]", <-bob, "the abandoned answer belongs to Ann")

	require.Eventually(t, func() bool { return len(s.messages("ann")) == 2 }, testkit.LongTimeout, 10*time.Millisecond)
	assert.Equal(t, []string{"slow?", "1: slow"}, s.messages("ann"))
	assert.EqualValues(t, 2, s.model.calls.Load())
	s.assertCharged(t, "ann", 1)
}

func TestChatKeepsOneCopyOfARejectedQuestion(t *testing.T) {
	for _, route := range []string{"messages", "regenerate"} {
		t.Run("then "+route, func(t *testing.T) {
			t.Parallel()
			s := &chatService{}
			s.startOnRedis(t)
			s.save("ann/1", "milk?", "old")
			essay := s.startAsking(0, "essay?", sitetest.Path("/chats/2/messages"))
			s.model.awaitCalls(t, 1)

			for attempt := range 13 {
				require.Equal(t, shownBusy, s.ask(attempt%2, "tea?"))
			}
			assert.Equal(t, "2: tea[done]", s.ask(1, "tea?", asBob), "Bob has his own budget")

			close(s.model.finish)
			assert.Equal(t, "1: essay[done]", <-essay)
			s.assertCharged(t, "ann", 1)
			assert.Equal(t, "3: tea[done]", s.ask(1, "tea?", sitetest.Path("/chats/1/"+route)))
			assert.Equal(t, []string{"milk?", "old", "tea?", "3: tea"}, s.messages("ann"))
			assert.EqualValues(t, 3, s.model.calls.Load())
		})
	}
}

func TestChatKeepsTheOldAnswerIfRegeneratingIsRejected(t *testing.T) {
	t.Parallel()
	s := &chatService{}
	s.startOnRedis(t)
	s.save("ann/1", "essay?", "old")
	s.save("bob/1", "essay?", "old")
	close(s.model.finish)
	require.NoError(t, s.budget.Adjust(t.Context(), quota.Account{Scope: "user", Subject: "ann"}, dailyTokens, 1000))

	assert.Equal(t, shownLowBudget, s.ask(0, "", toRegenerate))
	assert.Equal(t, []string{"essay?", "old"}, s.messages("ann"))

	assert.Equal(t, "1: essay[done]", s.ask(1, "", toRegenerate, asBob))
	assert.Equal(t, []string{"essay?", "1: essay"}, s.messages("bob"))
	assert.EqualValues(t, 1, s.model.calls.Load())
}

func TestChatIsDeletedDuringAnAnswer(t *testing.T) {
	for _, route := range []string{"messages", "json"} {
		t.Run(route, func(t *testing.T) {
			t.Parallel()
			s := &chatService{}
			s.startOnRedis(t)
			to := sitetest.Path("/chats/1/" + route)
			ann := s.startAsking(0, "slow?", to)
			s.model.awaitCalls(t, 1)
			bob := s.startAsking(0, "slow?", to, asBob)
			s.model.awaitCalls(t, 2)

			require.Equal(t, http.StatusNoContent, s.sendDelete(t, 1))
			assert.Contains(t, <-ann, "[error]")
			require.Eventually(t, func() bool { return s.model.stopped.Load() == 1 }, testkit.LongTimeout, time.Millisecond)

			close(s.model.finish)
			assert.Equal(t, "2: slow[done]", <-bob)
			assert.True(t, s.load("ann/1").deleted)
			assert.Equal(t, []string{"slow?", "2: slow"}, s.messages("bob"))
			assert.EqualValues(t, 2, s.model.calls.Load())
		})
	}
}

func TestChatChargesTitlesAndSummariesToTheirUser(t *testing.T) {
	t.Parallel()
	s := &chatService{addsTitle: true}
	s.startOnRedis(t)

	assert.Equal(t, "1: title[done]", s.ask(0, "title?", toTitle))
	assert.Equal(t, "2: summary[done]", s.ask(1, "summary?", sitetest.Path("/chats/1/summary")))
	assert.Equal(t, "3: title[done]", s.ask(1, "title?", toTitle, asBob))
	assert.Equal(t, shownLowBudget, s.ask(1, "novel?", toTitle))

	// The goroutine's title ends after its handler.
	assert.Equal(t, "4: tea[done]", s.ask(0, "tea?"))
	s.model.awaitCalls(t, 5)
	close(s.model.finish)
	s.background.Wait()

	s.assertCharged(t, "ann", 4)
	s.assertCharged(t, "bob", 1)
}

func TestChatTitlesAndAnswersDoNotWaitForEachOther(t *testing.T) {
	t.Parallel()
	s := &chatService{}
	s.startOnRedis(t)

	// Each call reaches the model while all earlier calls are still running.
	var shown []<-chan string
	for i, changes := range [][]sitetest.Change{{toTitle}, {}, {toTitle}, {asBob}, {toTitle, asBob}} {
		shown = append(shown, s.startAsking(i%2, "slow?", changes...))
		s.model.awaitCalls(t, int32(i+1))
	}

	close(s.model.finish)
	for i, answer := range shown {
		assert.Equal(t, fmt.Sprint(i+1, ": slow[done]"), <-answer)
	}
}

func TestChatShowsARejectionInTheFormatOfItsRoute(t *testing.T) {
	t.Parallel()
	s := &chatService{}
	s.startOnRedis(t)

	for pod, tt := range []struct{ route, contentType string }{{"messages", "text/event-stream"}, {"json", "application/json"}} {
		to := sitetest.Path("/chats/1/" + tt.route)
		assert.Equal(t, shownLowBudget, s.ask(pod, "novel?", to), tt.route)

		got := sitetest.Read(s.send(pod, "novel?", to, asBob))
		assert.Equal(t, http.StatusTooManyRequests, got.StatusCode, tt.route)
		assert.Equal(t, tt.contentType, got.Header.Get("Content-Type"), tt.route)
	}
	assert.Zero(t, s.model.calls.Load())
}

func TestChatWithTwoRoutesRunsARetryButNotADuplicate(t *testing.T) {
	t.Parallel()
	s := &chatService{}
	s.startOnRedis(t)

	assert.Equal(t, shownBusy, s.askOnTwoRoutes(0, "down?"))
	assert.Equal(t, shownBusy, s.askOnTwoRoutes(1, "down?"))
	require.EqualValues(t, 2, s.model.calls.Load())

	assert.Empty(t, s.ask(0, "slow?", toQuestions, asBob))
	first := make(chan string, 1)
	go func() { first <- s.fetchAnswer(0, asBob) }()
	s.model.awaitCalls(t, 3)
	duplicate := make(chan string, 1)
	go func() { duplicate <- s.ask(1, "slow?", toQuestions, asBob) }()
	require.Eventually(t, func() bool { return s.hasWaiter(t) }, time.Minute, 10*time.Millisecond)

	close(s.model.finish)
	assert.Equal(t, "[error]This question has just been answered.", <-duplicate)
	assert.Equal(t, "3: slow[done]", <-first)
	assert.Equal(t, shownBusy, s.fetchAnswer(1, asBob))
	assert.Equal(t, []string{"slow?", "3: slow"}, s.messages("bob"))
	assert.EqualValues(t, 3, s.model.calls.Load())
}

func TestChatWithTwoRoutesStaysDeleted(t *testing.T) {
	t.Parallel()
	s := &chatService{}
	s.startOnRedis(t)
	require.Equal(t, "1: tea[done]", s.askOnTwoRoutes(0, "tea?"))
	require.Equal(t, http.StatusNoContent, s.sendDelete(t, 1))

	assert.Equal(t, "[error]No such chat.", s.askOnTwoRoutes(0, "milk?"))
	assert.Equal(t, storedChat{deleted: true}, s.load("ann/1"))
	assert.EqualValues(t, 1, s.model.calls.Load())
}

func (s *chatService) hasWaiter(t *testing.T) bool {
	page, err := s.locks.(lock.Inspector).Inspect(t.Context(), lock.Query{})
	assert.NoError(t, err)
	return len(page.Keys) > 0 && page.Keys[0].Waiters > 0
}
