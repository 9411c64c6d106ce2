package sockets_test

import (
	"net/http"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/quota"
)

// These tests cover what a chat does besides answering: deletions and titles.

var deletion = message{Chat: "1", ID: "d1", Delete: true}

func TestDeletionStopsTheAnswerOfOnlyItsUser(t *testing.T) {
	inBubble(t, 20*time.Second, func(t *testing.T, a, b *pod) {
		ann, bob := a.connect(t, "ann"), a.connect(t, "bob")
		ann.start(question("m1", "tea?"))
		bob.start(question("m1", "milk?"))

		assert.Equal(t, "[deleted]", b.connect(t, "ann").ask(deletion))
		assert.Equal(t, "[stopped]1: ", ann.last().String())
		assert.Equal(t, "[done]2: milk", bob.last().String())
		assert.Empty(t, app.history("ann/1"))
		assert.Equal(t, []string{"milk?", "2: milk"}, app.history("bob/1"))
	})
}

func TestDeletionOutlastsTheMessagesThatWait(t *testing.T) {
	for name, deleteChat := range map[string]func(*testing.T, *pod){
		"over the socket": func(t *testing.T, p *pod) {
			assert.Equal(t, "[deleted]", p.connect(t, "ann").ask(deletion))
		},
		"over HTTP": func(t *testing.T, p *pod) {
			assert.Equal(t, http.StatusNoContent, p.request("ann", "/chats/1", sitetest.Method(http.MethodDelete)).StatusCode)
		},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, time.Minute, func(t *testing.T, a, b *pod) {
				ann := a.connect(t, "ann")
				ann.start(question("running", "tea?"))
				time.Sleep(time.Second)
				for i := range 3 {
					ann.send(question(strconv.Itoa(i), "milk?"))
				}
				synctest.Wait()

				go ann.discardReplies()
				deleteChat(t, b)
			})
		})
	}
}

func TestPodSurvivesAPanicInADeletion(t *testing.T) {
	inBubble(t, 0, func(t *testing.T, a, _ *pod) {
		ann := a.connect(t, "ann")
		assert.Equal(t, "[failed]", ann.ask(message{Chat: "panic", ID: "d1", Delete: true}))
		assert.Equal(t, "[deleted]", ann.ask(deletion))
	})
}

func TestTitleIsChargedAndDoesNotWaitForAnAnswer(t *testing.T) {
	inBubble(t, time.Second, func(t *testing.T, a, b *pod) {
		a.connect(t, "ann").start(question("m1", "tea?"))

		start := time.Now()
		require.NoError(t, b.makeTitle(message{User: "ann", Chat: "1"}))
		assert.Equal(t, time.Second, time.Since(start))

		synctest.Wait()
		assert.Equal(t, 2*tokensPerAnswer, b.usedTokens(t, "ann"))
		assert.Zero(t, b.usedTokens(t, "bob"))
	})
}

func TestTitleWithoutBudgetCallsNoModel(t *testing.T) {
	inBubble(t, 0, func(t *testing.T, a, b *pod) {
		require.Equal(t, "[done]1: costly", a.connect(t, "ann").ask(question("m1", "costly?")))

		assert.ErrorIs(t, b.makeTitle(message{User: "ann", Chat: "1"}), quota.ErrExceeded)
		assert.NoError(t, b.makeTitle(message{User: "bob", Chat: "1"}))
		assert.Equal(t, []string{"costly?", "title?"}, app.modelCalls())
	})
}
