package existing_test

import (
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/quota"
)

// onEachPod runs test twice on the fake clock. Its first request goes to pod 0, and the next one to pod.
func onEachPod(t *testing.T, test func(t *testing.T, pod int)) {
	for pod := range 2 {
		t.Run(fmt.Sprint("pod ", pod), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				forbidWarnings(t)
				test(t, pod)
			})
		})
	}
}

func TestChatSharesTheAnswerOfADroppedRequest(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{answerTime: 8 * time.Second}
		s.startInBubble(t)

		s.ask(0, "tea?", dropAfter(t, 200*time.Millisecond))
		time.Sleep(50 * time.Millisecond)
		assert.Equal(t, "1: tea[done]", s.ask(pod, "tea?"))
		assert.EqualValues(t, 1, s.calls.Load())
	})
}

func TestChatSharesTheAnswerWithTwoRetries(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{answerTime: 10 * time.Second}
		s.startInBubble(t)

		s.ask(0, "tea?", dropAfter(t, 3*time.Second))
		time.Sleep(time.Second)
		s.ask(pod, "tea?", dropAfter(t, 3*time.Second))
		time.Sleep(time.Second)
		assert.Equal(t, "1: tea[done]", s.ask(1-pod, "tea?", dropAfter(t, 3*time.Second)))
		assert.EqualValues(t, 1, s.calls.Load())
	})
}

func TestChatChargesADoubleClickOnce(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{answerTime: 8 * time.Second}
		s.startInBubble(t)

		first := s.startAsking(0, "tea?")
		assert.Equal(t, "1: tea[done]", s.ask(pod, "tea?"))
		assert.Equal(t, "1: tea[done]", <-first)
		assert.Equal(t, []string{"tea?", "1: tea"}, s.messages())
		assert.EqualValues(t, 1, s.calls.Load())

		balance, err := s.budget.Balance(t.Context(), quota.Account{Scope: "user", Subject: "ann"}, quota.Tokens(200_000, quota.PerDay(nil)))
		require.NoError(t, err)
		assert.EqualValues(t, tokensPerAnswer, balance.Used)
	})
}

func TestChatAnswersAnEqualMessageAfterTheLastEvent(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{answerTime: time.Second, saveTime: 2 * time.Second, roundTrip: 5 * time.Millisecond}
		s.startInBubble(t)

		assert.Equal(t, "1: more[done]", s.ask(0, "more?"))
		assert.Equal(t, "2: more[done]", s.ask(pod, "more?"))

		// A follower must not get its last event too early either.
		s.startAsking(0, "more?")
		time.Sleep(200 * time.Millisecond)
		assert.Equal(t, "3: more[done]", s.ask(pod, "more?"))
		assert.Equal(t, "4: more[done]", s.ask(0, "more?"))
	})
}

func TestChatWithTwoRoutesAnswersEachQuestion(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{answerTime: 8 * time.Second}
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
		assert.Equal(t, []string{"tea?", "1: tea", "milk?", "2: milk"}, s.messages())

		assert.Equal(t, "[error]The chat cannot answer now.", s.ask(pod, "", get...), "no question is open")
		assert.EqualValues(t, 2, s.calls.Load())
	})
}

func TestChatWithoutAFirstIDKeepsTheOrder(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{answerTime: 8 * time.Second, startsWithoutID: true}
		s.startInBubble(t)

		first := s.startAsking(0, "tea?", sitetest.Path("/chats"))
		time.Sleep(time.Second)
		assert.Equal(t, "2: milk[done]", s.ask(pod, "milk?"))
		assert.Equal(t, "1: tea[done]", <-first)
		assert.Equal(t, []string{"tea?", "1: tea", "milk?", "2: milk"}, s.messages())
	})
}

func TestChatAnswersTheNextMessageAfterAStop(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{answerTime: 8 * time.Second, saveTime: 4 * time.Second}
		s.startInBubble(t)

		s.ask(0, "tea?", dropAfter(t, time.Second))
		assert.Equal(t, "2: milk[done]", s.ask(pod, "milk?"))
		assert.Equal(t, []string{"tea?", "1: …", "milk?", "2: milk"}, s.messages())
	})
}

func TestChatShowsEachFailure(t *testing.T) {
	const incomplete = "[error]The answer is incomplete."
	for name, tt := range map[string]struct {
		question string
		saveErr  error
		lost     bool
		shown    string
		saved    []string
	}{
		"budget":    {question: "novel?", shown: "[error]Today's budget is too low.", saved: []string{"novel?"}},
		"no text":   {question: "down?", shown: "[error]The chat cannot answer now.", saved: []string{"down?"}},
		"model":     {question: "fail?", shown: "1: " + incomplete, saved: []string{"fail?", "1: …"}},
		"save":      {question: "tea?", saveErr: errors.New("disk full"), shown: "1: tea" + incomplete, saved: []string{"tea?"}},
		"lost lock": {question: "tea?", lost: true, shown: "1: " + incomplete, saved: []string{"tea?"}},
	} {
		bubble.Test(t, func(t *testing.T) {
			s := &chatService{answerTime: 12 * time.Second, saveErr: tt.saveErr}
			s.startInBubble(t)
			if tt.lost {
				time.AfterFunc(time.Second, s.store.Servers[0].FlushAll)
			}

			assert.Equal(t, tt.shown, s.ask(0, tt.question), name)
			assert.Equal(t, tt.saved, s.messages(), name)
		})
	}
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

func TestChatWithEventSourceShowsOneResponse(t *testing.T) {
	for name, tt := range map[string]struct {
		question string
		busy     bool
		shown    string
		calls    int32
	}{
		"answer":       {"tea?", false, "1: tea", 1},
		"failed model": {"fail?", false, "1: The answer is incomplete.", 1},
		"no text":      {"down?", false, "The chat cannot answer now.", 1},
		"low budget":   {"novel?", false, "Today's budget is too low.", 0},
		"busy chat":    {"tea?", true, "The chat cannot answer now.", 1},
	} {
		t.Run(name, func(t *testing.T) {
			chromium.Parallel(t)
			s := &chatService{client: modelClient}
			if tt.busy {
				s.answerTime = time.Hour
			}
			s.model = sitetest.Serve(t, http.HandlerFunc(s.serveModel), false)
			rdb := redis.NewClient(&redis.Options{Addr: redistest.Start(t).Addr()})
			t.Cleanup(func() { _ = rdb.Close() })
			s.startPod(t, rdb)
			s.startPod(t, rdb)

			if tt.busy {
				running, err := s.pods[1].Client().Get(s.pods[1].URL + "/chats/1/ask?text=milk%3F")
				require.NoError(t, err)
				defer running.Body.Close()
			}

			// A closed EventSource never connects again.
			tab := chromium.Tab(t)
			require.NoError(t, chromedp.Do(tab, chromedp.Navigate(s.pods[0].URL+"/?text="+url.QueryEscape(tt.question))))
			shown, err := chromedp.Run(tab, chromedp.Poll[[]string](`source.readyState === EventSource.CLOSED && [document.querySelector("p").textContent]`))
			require.NoError(t, err)
			assert.Equal(t, []string{tt.shown}, shown)
			assert.Equal(t, tt.calls, s.calls.Load())
		})
	}
}
