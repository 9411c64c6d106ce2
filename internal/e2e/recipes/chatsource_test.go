package recipes_test

import (
	"net/http"
	"net/url"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/quota"
)

// These tests cover the section "Rare pages" of existing-chat.md.

func TestChatWithTwoRoutesAnswersEachQuestion(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{model: chatModel{answerTime: 8 * time.Second}}
		s.startInBubble(t)
		post := sitetest.Path("/chats/1/questions")
		get := []sitetest.Change{sitetest.Method(http.MethodGet), sitetest.Path("/chats/1/answer")}

		s.ask(0, "tea?", post)
		assert.Equal(t, "[error]Another question is open.", s.ask(pod, "milk?", post))

		first := s.startAsking(0, "", get...)
		time.Sleep(time.Second)
		s.ask(pod, "milk?", post)
		assert.Equal(t, "2: milk[done]", s.ask(pod, "", get...))
		assert.Equal(t, "1: tea[done]", <-first)
		assert.Equal(t, []string{"tea?", "1: tea", "milk?", "2: milk"}, s.messages("ann"))

		assert.Equal(t, "[error]The chat cannot answer now.", s.ask(pod, "", get...), "no question is open")
		assert.EqualValues(t, 2, s.model.calls.Load())
	})
}

var toQuestions = sitetest.Path("/chats/1/questions")

// askOnTwoRoutes posts a question, and fetches the answer unless the POST has failed. changes apply to the GET.
func (s *chatService) askOnTwoRoutes(pod int, question string, changes ...sitetest.Change) (shown string) {
	if failure := s.ask(pod, question, toQuestions); failure != "" {
		return failure
	}
	return s.fetchAnswer(pod, changes...)
}

func (s *chatService) fetchAnswer(pod int, changes ...sitetest.Change) (shown string) {
	return s.ask(pod, "", append(changes, sitetest.Method(http.MethodGet), sitetest.Path("/chats/1/answer"))...)
}

func TestChatWithTwoRoutesCallsTheModelOnceForARepeatedQuestion(t *testing.T) {
	for name, firstWaits := range map[string]time.Duration{"double click": time.Minute, "reload": 200 * time.Millisecond} {
		t.Run(name, func(t *testing.T) {
			onEachPod(t, func(t *testing.T, pod int) {
				s := &chatService{model: chatModel{answerTime: 2 * time.Second}}
				s.startInBubble(t)

				drop := dropAfter(t, firstWaits)
				s.background.Go(func() { s.askOnTwoRoutes(0, "tea?", drop) })
				time.Sleep(300 * time.Millisecond)
				assert.Equal(t, "[error]This question has just been answered.", s.ask(pod, "tea?", toQuestions))
				assert.Equal(t, shownBusy, s.fetchAnswer(pod), "a page may ignore the POST's status")

				assert.Equal(t, []string{"tea?", "1: tea"}, s.messages("ann"))
				assert.EqualValues(t, 1, s.model.calls.Load())
				assert.Equal(t, "2: tea[done]", s.askOnTwoRoutes(pod, "tea?"), "a repetition after the answer is a new question")
			})
		})
	}
}

func TestChatWithTwoRoutesCallsTheModelOnceIfBothPostsComeFirst(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{model: chatModel{answerTime: 2 * time.Second}}
		s.startInBubble(t)
		s.ask(0, "tea?", toQuestions)
		s.ask(pod, "tea?", toQuestions)

		shown := make(chan string, 1)
		go func() { shown <- s.fetchAnswer(0) }()
		assert.ElementsMatch(t, []string{"1: tea[done]", shownBusy}, []string{s.fetchAnswer(pod), <-shown})
		assert.Equal(t, []string{"tea?", "1: tea"}, s.messages("ann"))
		assert.EqualValues(t, 1, s.model.calls.Load())
	})
}

func TestChatWithTwoRoutesRunsAnImmediateRetry(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{}
		s.startInBubble(t)

		assert.Equal(t, shownBusy, s.askOnTwoRoutes(0, "down?"))
		assert.Equal(t, shownBusy, s.askOnTwoRoutes(pod, "down?"))
		assert.EqualValues(t, 2, s.model.calls.Load())
		assert.Equal(t, []string{"down?"}, s.messages("ann"))

		bob := quota.Account{Scope: "user", Subject: "bob"}
		require.NoError(t, s.budget.Adjust(t.Context(), bob, dailyTokens, 199_500))
		s.ask(0, "tea?", toQuestions, asBob)
		assert.Equal(t, shownLowBudget, s.fetchAnswer(0, asBob))

		require.NoError(t, s.budget.Adjust(t.Context(), bob, dailyTokens, -199_500))
		assert.Empty(t, s.ask(pod, "tea?", toQuestions, asBob))
		assert.Equal(t, "3: tea[done]", s.fetchAnswer(pod, asBob))
		assert.Equal(t, []string{"tea?", "3: tea"}, s.messages("bob"))
	})
}

func TestChatWithTwoRoutesKeepsAnotherTabOutOfARetry(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{}
		s.startInBubble(t)
		s.askOnTwoRoutes(0, "down?")
		time.Sleep(time.Minute)

		assert.Empty(t, s.ask(0, "down?", toQuestions))
		assert.Equal(t, "[error]Another question is open.", s.askOnTwoRoutes(pod, "milk?"))

		time.Sleep(5 * time.Second)
		assert.Equal(t, "2: milk[done]", s.askOnTwoRoutes(pod, "milk?"), "an abandoned question does not block the chat")
	})
}

func TestChatWithTwoRoutesSendsFailuresAsEvents(t *testing.T) {
	for question, want := range map[string]string{"novel?": "budget is too low", "down?": "cannot answer", "fail?": "incomplete"} {
		bubble.Test(t, func(t *testing.T) {
			forbidWarnings(t)
			s := &chatService{}
			s.startInBubble(t)

			s.ask(0, question, sitetest.Path("/chats/1/questions"))
			got := sitetest.Read(s.pods[1].Client().Get(s.pods[1].URL + "/chats/1/answer"))
			assert.Equal(t, http.StatusOK, got.StatusCode, question)
			assert.Equal(t, "text/event-stream", got.Header.Get("Content-Type"), question)
			assert.Contains(t, got.Text, want)
			assert.Equal(t, question == "fail?", got.Err != nil, "only a partial answer is aborted")
		})
	}
}

func TestChatWithTwoRoutesContinuesAfterADisconnect(t *testing.T) {
	for hasStopButton, saved := range map[bool]string{true: "1: …", false: "1: tea"} {
		bubble.Test(t, func(t *testing.T) {
			s := &chatService{hasStopButton: hasStopButton, model: chatModel{answerTime: 8 * time.Second}}
			s.startInBubble(t)
			post := sitetest.Path("/chats/1/questions")
			get := sitetest.Method(http.MethodGet)
			answer := sitetest.Path("/chats/1/answer")

			s.ask(0, "tea?", post)
			s.ask(0, "", get, answer, dropAfter(t, time.Second))
			s.ask(1, "milk?", post)
			assert.Equal(t, "2: milk[done]", s.ask(1, "", get, answer))
			assert.Equal(t, []string{"tea?", saved, "milk?", "2: milk"}, s.messages("ann"))
		})
	}
}

func TestChatWithEventSourceShowsOneResponse(t *testing.T) {
	for name, tt := range map[string]struct {
		question string
		busy     bool
		shown    string
		calls    int32 // after the first call
	}{
		"answer":       {"tea?", false, "2: tea", 1},
		"failed model": {"fail?", false, "2: The answer is incomplete.", 1},
		"no text":      {"down?", false, "The chat cannot answer now.", 1},
		"low budget":   {"novel?", false, "Today's budget is too low.", 0},
		"panic":        {"panic?", false, "", 1},
		"busy chat":    {"tea?", true, "The chat cannot answer now.", 0},
	} {
		t.Run(name, func(t *testing.T) {
			chromium.Parallel(t)
			s := &chatService{}
			s.startOnRedis(t)

			// The first call answers Bob in a chat with the same ID, or keeps Ann's chat busy.
			running := []sitetest.Change{asBob}
			if tt.busy {
				running = nil
			}
			s.startAsking(1, "slow?", running...)
			s.model.awaitCalls(t, 1)

			// A closed EventSource never connects again.
			tab := chromium.Tab(t)
			require.NoError(t, chromedp.Do(tab, chromedp.Navigate(s.pods[0].URL+"/?text="+url.QueryEscape(tt.question))))
			shown, err := chromedp.Run(tab, chromium.Poll[[]string](`source.readyState === EventSource.CLOSED && [document.querySelector("p").textContent]`))
			require.NoError(t, err)
			assert.Equal(t, []string{tt.shown}, shown)
			assert.Equal(t, tt.calls, s.model.calls.Load()-1)
		})
	}
}
