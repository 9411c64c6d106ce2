package sockets_test

import (
	"net/http"
	"strconv"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// One binary has all changes, because each build takes seconds.
func TestAdaptedService(t *testing.T) {
	t.Parallel()
	binary := buildAdapted(t,
		"quota.Requests(1000, quota.PerDay(nil))", "quota.Requests(3, quota.PerDay(nil)), quota.Concurrent(1)",
		"maxAnswer   = 5 * time.Minute", "maxAnswer = 5 * time.Second",
		`"bob-token": "bob"`, `"eve-token": "telegram:7"`,
		"func (h redisHistory) delete(ctx context.Context, m message) error {", `func (h redisHistory) delete(ctx context.Context, m message) error {
			if m.Chat == "panic" { panic("a planted defect") }`,
	)
	start := func(t *testing.T) (*site, *pod) {
		s := newSite(t)
		return s, s.startPod(binary)
	}

	// The limit on concurrent requests also shows that each message ends its reservation.
	t.Run("one place sets the limits", func(t *testing.T) {
		s, p := start(t)
		ann := p.connect("ann")
		for i := range 3 {
			require.Contains(t, ann.ask(question(strconv.Itoa(i), "tea?")), "[done]")
		}
		assert.Equal(t, "[limit]", ann.ask(question("3", "tea?")))
		assert.Len(t, s.model.calls(), 3)
	})

	t.Run("a model that hangs does not keep the chat", func(t *testing.T) {
		s, p := start(t)
		ann := p.connect("ann")
		assert.Equal(t, "[failed]1: ", ann.ask(question("m1", "slow?")))
		assert.Equal(t, "[failed]1: ", ann.ask(question("m1", "slow?")))
		assert.Equal(t, []string{"slow? [failed]1: "}, p.history("ann", "1"))
		assert.Len(t, s.model.calls(), 1)
	})

	t.Run("a user of the page cannot have a Telegram user's ID", func(t *testing.T) {
		_, p := start(t)
		assert.Equal(t, http.StatusUnauthorized, p.get("eve", "/chats/7").StatusCode)
	})

	t.Run("a socket survives panics", func(t *testing.T) {
		_, p := start(t)
		ann := p.connect("ann")
		assert.Equal(t, "[failed]", ann.ask(question("m1", "panic?")))
		assert.Equal(t, "[failed]", ann.ask(message{Chat: "panic", ID: "d1", Delete: true}))
		assert.Equal(t, "[done]1: tea", ann.ask(question("m2", "tea?")))
	})

	t.Run("a bot survives panics", func(t *testing.T) {
		s, p := start(t)
		p.deliver(1, 7, "panic?")
		s.telegram.awaitPosts(1)
		p.deliver(2, 7, "unposted?")
		s.model.awaitCall("unposted?")
		p.deliver(3, 7, "tea?")

		p.shutDown()
		assert.Equal(t, []string{"7 " + noAnswer, "7 2: tea"}, s.telegram.posts())
	})
}
