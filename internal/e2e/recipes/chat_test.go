package recipes_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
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
		s := &chatService{hasStopButton: true, model: chatModel{answerTime: 8 * time.Second}}
		s.startInBubble(t)

		s.ask(0, "tea?", dropAfter(t, 200*time.Millisecond))
		time.Sleep(50 * time.Millisecond)
		assert.Equal(t, "1: tea[done]", s.ask(pod, "tea?"))
		assert.EqualValues(t, 1, s.model.calls.Load())
	})
}

func TestChatSharesTheAnswerWithTwoRetries(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{hasStopButton: true, model: chatModel{answerTime: 10 * time.Second}}
		s.startInBubble(t)

		s.ask(0, "tea?", dropAfter(t, 3*time.Second))
		time.Sleep(time.Second)
		s.ask(pod, "tea?", dropAfter(t, 3*time.Second))
		time.Sleep(time.Second)
		assert.Equal(t, "1: tea[done]", s.ask(1-pod, "tea?", dropAfter(t, 3*time.Second)))
		assert.EqualValues(t, 1, s.model.calls.Load())
	})
}

func TestChatAnswersAnEqualMessageAfterTheLastEvent(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{model: chatModel{answerTime: time.Second}, saveTime: 2 * time.Second, roundTrip: 5 * time.Millisecond}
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

func TestChatWithoutAFirstIDKeepsTheOrder(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{model: chatModel{answerTime: 8 * time.Second}, startsWithoutID: true}
		s.startInBubble(t)

		first := s.startAsking(0, "tea?", sitetest.Path("/chats"))
		time.Sleep(time.Second)
		assert.Equal(t, "2: milk[done]", s.ask(pod, "milk?"))
		assert.Equal(t, "1: tea[done]", <-first)
		assert.Equal(t, []string{"tea?", "1: tea", "milk?", "2: milk"}, s.messages("ann"))
	})
}

func TestChatAnswersTheNextMessageAfterAStop(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{hasStopButton: true, model: chatModel{answerTime: 8 * time.Second}, saveTime: 4 * time.Second}
		s.startInBubble(t)

		s.ask(0, "tea?", dropAfter(t, time.Second))
		assert.Equal(t, "2: milk[done]", s.ask(pod, "milk?"))
		assert.Equal(t, []string{"tea?", "1: …", "milk?", "2: milk"}, s.messages("ann"))
	})
}

func TestChatShowsEachFailure(t *testing.T) {
	for name, tt := range map[string]struct {
		question string
		saveErr  error
		lost     bool
		shown    string
		saved    []string
	}{
		"budget":    {question: "novel?", shown: shownLowBudget, saved: []string{"novel?"}},
		"no text":   {question: "down?", shown: shownBusy, saved: []string{"down?"}},
		"provider":  {question: "unpaid?", shown: shownBusy, saved: []string{"unpaid?"}}, // not shownLowBudget
		"model":     {question: "fail?", shown: "1: " + shownIncomplete, saved: []string{"fail?", "1: …"}},
		"save":      {question: "tea?", saveErr: errors.New("disk full"), shown: "1: tea" + shownIncomplete, saved: []string{"tea?"}},
		"lost lock": {question: "tea?", lost: true, shown: "1: " + shownIncomplete, saved: []string{"tea?"}},
	} {
		bubble.Test(t, func(t *testing.T) {
			s := &chatService{model: chatModel{answerTime: 12 * time.Second}, saveErr: tt.saveErr}
			s.startInBubble(t)
			if tt.lost {
				time.AfterFunc(time.Second, s.store.Servers[0].FlushAll)
			}

			assert.Equal(t, tt.shown, s.ask(0, tt.question), name)
			assert.Equal(t, tt.saved, s.messages("ann"), name)
		})
	}
}

func TestChatShowsTheFirstTextBeforeTheAnswerEnds(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{}
		s.startInBubble(t)

		assert.Equal(t, "1: ", s.ask(0, "slow?", dropAfter(t, time.Second)))
		assert.Equal(t, "1: ", s.ask(pod, "slow?", dropAfter(t, time.Second)))
	})
}

func TestChatSharesTheAnswerAcrossATokenRefresh(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{model: chatModel{answerTime: 8 * time.Second}}
		s.startInBubble(t)

		s.ask(0, "tea?", withToken("ann.old"), dropAfter(t, time.Second))
		assert.Equal(t, "1: tea[done]", s.ask(pod, "tea?", withToken("ann.new")))
		assert.EqualValues(t, 1, s.model.calls.Load())
	})
}

func TestChatWithOneJSONResponseAnswersARetryAfterATimeout(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{model: chatModel{answerTime: 40 * time.Second}}
		s.startInBubble(t)

		s.ask(0, "tea?", toJSON, dropAfter(t, 10*time.Second))
		time.Sleep(5 * time.Second)
		assert.Equal(t, "1: tea[done]", s.ask(pod, "tea?", toJSON))
		assert.Equal(t, []string{"tea?", "1: tea"}, s.messages("ann"))
		assert.EqualValues(t, 1, s.model.calls.Load())
	})
}

// Pods with the guide's code of 0.20.0 use this key, and so do the messages of sockets.md.
func TestChatIsBusyWhileItsReleasedKeyIsLocked(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := &chatService{}
		s.startInBubble(t)

		key := keyfuncs.Key("ann", keyfuncs.Key("chat", "1"))
		require.NoError(t, lock.Do(t.Context(), s.locks, key, lock.Options{}, func(context.Context) error {
			assert.Equal(t, shownBusy, s.ask(0, "tea?"))
			assert.Equal(t, shownBusy, s.ask(1, "tea?", toJSON))
			assert.Equal(t, "1: tea[done]", s.ask(0, "tea?", asBob))
			return nil
		}))
	})
}

func TestChatRouteReplacesADefaultOfItsGuard(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{model: chatModel{answerTime: 8 * time.Second}}
		s.startInBubble(t)
		first := s.startAsking(0, "tea?")
		time.Sleep(time.Second)

		start := time.Now()
		got := sitetest.Read(s.send(pod, "", sitetest.Method(http.MethodDelete), sitetest.Path("/chats/1/if-idle")))
		assert.Equal(t, http.StatusTooManyRequests, got.StatusCode)
		assert.Less(t, time.Since(start), time.Second)
		assert.Equal(t, "1: tea[done]", <-first)
	})
}

func TestChatStaysDeletedIfAMessageWasWaiting(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{}
		s.startInBubble(t)

		first := s.startAsking(0, "slow?")
		time.Sleep(time.Second)
		waiting := s.startAsking(0, "slow?", toJSON)
		time.Sleep(time.Second)

		assert.Equal(t, http.StatusNoContent, s.sendDelete(t, pod))
		assert.Equal(t, "1: "+shownIncomplete, <-first)
		<-waiting
		assert.True(t, s.load("ann/1").deleted)

		synctest.Wait()
		assert.Equal(t, s.model.calls.Load(), s.model.stopped.Load(), "if the waiting message has called the model, it is stopped too")
	})
}

func TestChatWithKeepAlivesIsNeverSilentForAProxysMinute(t *testing.T) {
	onEachPod(t, func(t *testing.T, pod int) {
		s := &chatService{sendsKeepAlives: true, model: chatModel{reasoningTime: 70 * time.Second}}
		s.startInBubble(t)
		assert.Equal(t, shownLowBudget, s.ask(0, "novel?"), "no keep-alive precedes the budget's decision")

		// read returns the longest wait for a line, including the wait for the header.
		read := func(pod int) (body string, longest time.Duration) {
			last := time.Now()
			response, err := s.send(pod, "tea?")
			if !assert.NoError(t, err) {
				return "", 0
			}
			defer response.Body.Close()

			for lines := bufio.NewScanner(response.Body); lines.Scan(); last = time.Now() {
				body += lines.Text()
				longest = max(longest, time.Since(last))
			}
			return body, longest
		}

		var clicks sync.WaitGroup
		for _, pod := range []int{0, pod} {
			clicks.Go(func() {
				body, longest := read(pod)
				assert.Contains(t, body, `"done"`)
				assert.Less(t, longest, 11*time.Second)
			})
		}
		clicks.Wait()
		assert.EqualValues(t, 1, s.model.calls.Load())
	})
}
