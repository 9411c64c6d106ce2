package sockets_test

import (
	"context"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/lock"
)

func TestOnlyAResendGetsAnEarlierAnswer(t *testing.T) {
	a, b := startOnRedis(t)
	ann, annOnB, bob := a.connect(t, "ann"), b.connect(t, "ann"), b.connect(t, "bob")

	assert.Equal(t, "[done]1: tea", ann.ask(question("m1", "tea?")))
	assert.Equal(t, "[done]1: tea", annOnB.ask(question("m1", "tea?")), "a resend")
	assert.Equal(t, "[done]2: tea", bob.ask(question("m1", "tea?")), "another user")
	assert.Equal(t, "[done]3: tea", annOnB.ask(question("m2", "tea?")), "another ID")
	assert.Equal(t, "[done]4: milk", annOnB.ask(question("m1", "milk?")), "another text")
	assert.Equal(t, "[done]5: tea", annOnB.ask(message{Chat: "2", ID: "m1", Text: "tea?"}), "another chat")

	assert.Len(t, app.modelCalls(), 5)
	assert.Equal(t, []string{"tea?", "1: tea", "tea?", "3: tea", "milk?", "4: milk"}, app.history("ann/1"))
	assert.Equal(t, 4*tokensPerAnswer, a.usedTokens(t, "ann"))
	assert.Equal(t, tokensPerAnswer, a.usedTokens(t, "bob"))
}

func TestEmptyTextGetsItsOwnAnswer(t *testing.T) {
	a, b := startOnRedis(t)
	ann, bob := a.connect(t, "ann"), b.connect(t, "bob")

	assert.Equal(t, "[done]1: ", ann.ask(question("m1", "")))
	assert.Equal(t, "[done]2: ", bob.ask(question("m1", "")))
	assert.Equal(t, "[done]3: ", ann.ask(question("m2", "")))
	assert.Equal(t, "[done]1: ", ann.ask(question("m1", "")))
	assert.Len(t, app.modelCalls(), 3)
}

// These messages must not get "busy", because the page would resend them forever.
func TestInvalidMessageFailsWithoutAModelCall(t *testing.T) {
	a, b := startOnRedis(t)
	ann := a.connect(t, "ann")

	assert.Equal(t, "[failed]", ann.ask(question("", "tea?")), "no ID")
	assert.Equal(t, "[failed]", ann.ask(message{ID: "m1", Text: "tea?"}), "no chat")
	assert.Equal(t, "[failed]", b.connect(t, "").ask(question("m1", "tea?")), "no user")
	assert.Equal(t, "[failed]", ann.ask(message{Chat: "foreign", ID: "m1", Text: "tea?"}), "another user's chat")
	assert.Empty(t, app.modelCalls())

	ann.send(message{Stop: true})
	assert.Equal(t, "[done]1: tea", ann.ask(question("m1", "tea?")), "after a Stop without a chat")
}

func TestClientCannotChooseItsUser(t *testing.T) {
	a, b := startOnRedis(t)
	require.Equal(t, "[done]1: tea", a.connect(t, "ann").ask(question("m1", "tea?")))

	bob := b.connect(t, "bob")
	require.NoError(t, bob.WriteJSON(map[string]string{"user": "ann", "chat": "1", "id": "m1", "text": "tea?"}))
	assert.Equal(t, "[done]2: tea", bob.last().String())
}

func TestResendOfAFailedMessageDoesNotPayAgain(t *testing.T) {
	for text, want := range map[string]struct {
		last    string
		history []string
		calls   int
	}{
		"cut?":     {"[failed]1: ", []string{"cut?", "1: …"}, 1},
		"hang?":    {"[failed]1: ", []string{"hang?", "1: …"}, 1},
		"panic?":   {"[failed]", []string{"panic?"}, 1},
		"unsaved?": {"[failed]1: unsaved", []string{"unsaved?"}, 1},
		"novel?":   {"[limit]", []string{"novel?"}, 0},
	} {
		t.Run(text, func(t *testing.T) {
			inBubble(t, time.Second, func(t *testing.T, a, b *pod) {
				ann := a.connect(t, "ann")
				assert.Equal(t, want.last, ann.ask(question("m1", text)))
				assert.Equal(t, want.last, b.connect(t, "ann").ask(question("m1", text)))
				assert.Len(t, app.modelCalls(), want.calls)
				assert.Equal(t, want.history, app.history("ann/1"))

				assert.Contains(t, ann.ask(question("m2", "tea?")), "[done]", "the same socket and chat")
				assert.Contains(t, a.connect(t, "bob").ask(question("m1", "tea?")), "[done]")
			})
		})
	}
}

func TestResendAfterADisconnectGetsTheWholeAnswer(t *testing.T) {
	inBubble(t, 30*time.Second, func(t *testing.T, a, b *pod) {
		first := a.connect(t, "ann")
		first.start(question("m1", "tea?"))
		first.Close()

		second := b.connect(t, "ann")
		assert.Equal(t, "[busy]", second.ask(question("m1", "tea?")))
		assert.Equal(t, "[done]1: tea", second.askUntilAnswered(question("m1", "tea?")))
		assert.Equal(t, []string{"tea?"}, app.modelCalls())
	})
}

func TestResendAndStopMakeOneCall(t *testing.T) {
	for _, samePod := range []bool{true, false} {
		inBubble(t, 30*time.Second, func(t *testing.T, a, b *pod) {
			delay := 10 * time.Second / 3 // until the next renewal
			if samePod {
				b, delay = a, 0
			}
			first, bob := a.connect(t, "ann"), a.connect(t, "bob")
			first.start(question("m1", "tea?"))
			bob.start(question("m1", "milk?"))
			first.Close()

			second := b.connect(t, "ann")
			second.send(question("m1", "tea?"))
			synctest.Wait()
			clicked := time.Now()
			second.send(stop)
			assert.Equal(t, "[stopped]1: ", second.last().String())
			assert.LessOrEqual(t, time.Since(clicked), delay)

			assert.Equal(t, "[done]2: milk", bob.last().String())
			assert.Equal(t, []string{"tea?", "milk?"}, app.modelCalls())
			assert.Equal(t, []string{"tea?", "1: …"}, app.history("ann/1"))
		})
	}
}

// A Stop can arrive between the chat's lock and the read of the record.
func TestEarlyStopFailsNoMessage(t *testing.T) {
	inBubble(t, 0, func(t *testing.T, a, b *pod) {
		require.Equal(t, "[done]1: tea", a.connect(t, "ann").ask(question("m1", "tea?")))

		stopped, cancel := context.WithCancelCause(t.Context())
		cancel(lock.ErrInterrupted)
		for id, want := range map[string]string{"m1": "[done]1: tea", "m2": "[busy]"} {
			m := message{User: "ann", Chat: "1", ID: id, Text: "tea?"}
			assert.Equal(t, want, b.answerOnce(stopped, m, func(reply) {}).String())
		}
		assert.Len(t, app.modelCalls(), 1)
	})
}

// The pod would renew a reservation that is never settled.
func TestAnsweredMessageCausesNoMoreCommands(t *testing.T) {
	inBubble(t, 0, func(t *testing.T, a, _ *pod) {
		require.Equal(t, "[done]1: tea", a.connect(t, "ann").ask(question("m1", "tea?")))
		time.Sleep(time.Minute)

		before := a.store.CommandCount()
		time.Sleep(time.Minute)
		assert.Equal(t, before, a.store.CommandCount())
	})
}

func TestResendDuringAnOutageDoesNotPayAgain(t *testing.T) {
	// With a delay, the outage can also begin between the chat's lock and the read of the record.
	for begins := time.Duration(0); begins < 200*time.Millisecond; begins += 50 * time.Millisecond {
		inBubble(t, 0, func(t *testing.T, a, b *pod) {
			ann, bob := b.connect(t, "ann"), b.connect(t, "bob")
			require.Equal(t, "[done]1: tea", a.connect(t, "ann").ask(question("m1", "tea?")))
			require.Equal(t, "[done]2: milk", bob.ask(question("m1", "milk?")))
			synctest.Wait()

			b.redis.Delay(60*time.Millisecond, 60*time.Millisecond)
			ann.send(question("m1", "tea?"))
			time.Sleep(begins)
			b.redis.HoldRequests()
			assert.Equal(t, "[busy]", ann.last().String(), begins)
			assert.Equal(t, "[busy]", bob.ask(question("m2", "rice?")))

			b.redis.Delay(0, 0)
			b.redis.Resume()
			assert.Equal(t, "[done]1: tea", ann.askUntilAnswered(question("m1", "tea?")))
			assert.Equal(t, "[done]3: rice", bob.askUntilAnswered(question("m2", "rice?")))
			assert.Len(t, app.modelCalls(), 3)
			assert.Equal(t, tokensPerAnswer, a.usedTokens(t, "ann"))
		})
	}
}

func TestAnswerIsNotSavedAfterItsLockIsLost(t *testing.T) {
	inBubble(t, 30*time.Second, func(t *testing.T, a, b *pod) {
		ann := a.connect(t, "ann")
		ann.start(question("m1", "tea?"))
		synctest.Wait()
		a.redis.Refuse()
		a.redis.Cut()
		began := time.Now()

		assert.Equal(t, "[failed]1: ", ann.last().String())
		assert.LessOrEqual(t, time.Since(began), 10*time.Second)

		// Pod a cannot store its reply, as after a crash.
		annOnB := b.connect(t, "ann")
		assert.Equal(t, "[failed]", annOnB.askUntilAnswered(question("m1", "tea?")))
		assert.InDelta(t, 15, time.Since(began).Seconds(), 2)
		assert.Equal(t, "[done]2: milk", annOnB.ask(question("m2", "milk?")))
		assert.Equal(t, []string{"tea?", "milk?", "2: milk"}, app.history("ann/1"))
		a.redis.Resume()
	})
}

func TestSocketAndHTTPWaitForEachOther(t *testing.T) {
	inBubble(t, 4*time.Second, func(t *testing.T, a, b *pod) {
		ann := a.connect(t, "ann")
		began := time.Now()
		ann.start(question("m1", "tea?"))

		overHTTP := make(chan string, 1)
		go func() { overHTTP <- b.post("ann", "milk?").Text }()
		assert.Equal(t, "[done]2: rice", b.post("bob", "rice?").Text)
		assert.Equal(t, 4*time.Second, time.Since(began), "another user does not wait")
		assert.Equal(t, "[done]1: tea", ann.last().String())

		time.Sleep(time.Second)
		assert.Equal(t, "[done]4: soup", ann.ask(question("m2", "soup?")))
		assert.Equal(t, "[done]3: milk", <-overHTTP)
		assert.Equal(t, []string{"tea?", "1: tea", "milk?", "3: milk", "soup?", "4: soup"}, app.history("ann/1"))
		assert.Equal(t, 3*tokensPerAnswer, a.usedTokens(t, "ann"))
	})
}

func TestDeletionOverHTTPStopsASocketsAnswer(t *testing.T) {
	inBubble(t, time.Minute, func(t *testing.T, a, b *pod) {
		ann := a.connect(t, "ann")
		ann.start(question("m1", "tea?"))

		assert.Equal(t, http.StatusNoContent, b.request("ann", "/chats/1", sitetest.Method(http.MethodDelete)).StatusCode)
		assert.Equal(t, "[stopped]1: ", ann.last().String())
	})
}

func TestSocketAndHTTPShareOneBudget(t *testing.T) {
	inBubble(t, 0, func(t *testing.T, a, b *pod) {
		ann, bob := a.connect(t, "ann"), a.connect(t, "bob")

		require.Equal(t, "[done]1: costly", ann.ask(question("m1", "costly?")))
		assert.Equal(t, http.StatusTooManyRequests, b.post("ann", "tea?").StatusCode)
		assert.Equal(t, "[done]1: costly", ann.ask(question("m1", "costly?")), "A resend needs no budget.")

		require.Equal(t, "[done]2: costly", b.post("bob", "costly?").Text)
		assert.Equal(t, "[limit]", bob.ask(question("m1", "tea?")))
		assert.Equal(t, []string{"costly?", "2: costly"}, app.history("bob/1"))
		assert.Len(t, app.modelCalls(), 2)
	})
}

func TestReplyThatIsTooLargeToStoreFails(t *testing.T) {
	a, b := startOnRedis(t)

	assert.Equal(t, "[failed]", a.connect(t, "ann").ask(question("m1", "huge?")))
	assert.Equal(t, "[failed]", b.connect(t, "ann").ask(question("m1", "huge?")))
	assert.Len(t, app.modelCalls(), 1)
	assert.Equal(t, 2, len(app.history("ann/1")), "The answer is saved.")
}
