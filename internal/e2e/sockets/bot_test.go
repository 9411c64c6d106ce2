package sockets_test

import (
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
)

func TestBotFinishesItsAnswersAtShutdown(t *testing.T) {
	inBubble(t, 15*time.Second, func(t *testing.T, a, _ *pod) {
		for i, user := range []string{"ann", "bob", "ann"} {
			id := strconv.Itoa(i)
			a.deliver(t, id, user, question(id, "tea?"))
			time.Sleep(time.Second)
		}

		a.terminate()
		assert.Equal(t, []string{"ann [done]1: tea", "bob [done]2: tea", "ann [done]3: tea"}, app.posted())
	})
}

func TestBotMakesOneCallForARepeatedAndStoppedMessage(t *testing.T) {
	inBubble(t, 30*time.Second, func(t *testing.T, a, b *pod) {
		a.deliver(t, "e1", "ann", question("e1", "tea?"))
		synctest.Wait()
		a.deliver(t, "e2", "bob", question("e2", "milk?"))
		b.deliver(t, "e1", "ann", question("e1", "tea?"))
		b.deliver(t, "e3", "ann", stop)

		a.terminate()
		b.terminate()
		assert.Equal(t, []string{"ann [stopped]1: ", "bob [done]2: milk"}, app.posted())
		assert.Equal(t, []string{"tea?", "milk?"}, app.modelCalls())
	})
}

// The webhook's guard lets a repeated delivery through if it could not record the first one.
func TestBotPaysOnceIfItsHandlerRunsTwice(t *testing.T) {
	inBubble(t, time.Second, func(t *testing.T, a, b *pod) {
		a.deliver(t, "first", "ann", question("e1", "tea?"))
		b.deliver(t, "second", "ann", question("e1", "tea?"))

		a.terminate()
		b.terminate()
		assert.Equal(t, []string{"ann [done]1: tea", "ann [done]1: tea"}, app.posted())
		assert.Len(t, app.modelCalls(), 1)
	})
}

func TestBotSurvivesPanics(t *testing.T) {
	inBubble(t, 0, func(t *testing.T, a, _ *pod) {
		for _, text := range []string{"panic?", "unposted?", "tea?"} {
			a.deliver(t, text, "ann", question(text, text))
			time.Sleep(time.Second)
		}
		assert.Equal(t, []string{"ann [failed]", "ann [done]3: tea"}, app.posted())
	})
}

func TestBotWaitsDuringAnOutage(t *testing.T) {
	inBubble(t, 2*time.Second, func(t *testing.T, a, b *pod) {
		a.deliver(t, "e1", "ann", question("e1", "tea?"))
		synctest.Wait()
		b.deliver(t, "e2", "ann", question("e2", "milk?"))
		synctest.Wait()

		b.redis.Silence()
		time.Sleep(time.Minute)
		b.redis.Resume()
		b.terminate()
		assert.Equal(t, []string{"ann [done]1: tea", "ann [done]2: milk"}, app.posted())
	})
}

// 300 messages exceed the queue of one key.
func TestBotAnswersABurst(t *testing.T) {
	const count = 300
	inBubble(t, 100*time.Millisecond, func(t *testing.T, a, b *pod) {
		for i := range count {
			id := strconv.Itoa(i)
			a.deliver(t, id, "ann", question(id, id+"?"))
		}
		b.deliver(t, "other", "bob", question("other", "tea?"))
		b.terminate()
		assert.LessOrEqual(t, len(app.posted()), 2, "Another user does not wait.")

		a.terminate()
		assert.Equal(t, count+1, len(app.posted()))
		assert.Equal(t, count+1, len(app.modelCalls()))
	})
}
