package sockets_test

import (
	"net/http"
	"os"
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
		"lock.Options{Work: rand.Text()}", "lock.Options{Work: rand.Text(), TTL: 10 * time.Minute}",
		`cookie, err := r.Cookie("token")`, `cookie, err := r.Cookie("token")
			if loggedOut() { return "" }`,
		"func (u update) message() message {", `func (u update) message() message {
			if u.Message.Text == "unreadable?" { panic("a planted defect") }`,
		"longPoll  = 25 * time.Second", "longPoll = time.Second",
		"longPoll + 10*time.Second", "longPoll + 2*time.Second",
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

	// With this TTL, no renewal delivers the Stop before the answer times out.
	t.Run("a Stop from another pod needs no renewal", func(t *testing.T) {
		s, a := start(t)
		b := s.startPod(binary)

		ann := a.connect("ann")
		ann.start(question("m1", "slow tea?"))
		b.connect("ann").send(stop)
		assert.Equal(t, "[stopped]1: ", ann.last().String())

		a.deliver(1, 7, "slow milk?")
		s.model.awaitCall("slow milk?")
		b.deliver(2, 7, "/stop")
		s.telegram.awaitPosts(1)
		assert.Contains(t, s.telegram.posts()[0], "(Stopped.)")
	})

	t.Run("a message after a logout only closes its socket", func(t *testing.T) {
		s := newSite(t)
		login := writeTemp(t, "")
		a := s.startPod(binary, "LOGIN_FILE="+login)
		b := s.startPod(binary)
		sockets := map[message]client{question("m2", "tea?"): a.connect("ann"), stop: a.connect("ann"), deletion: a.connect("ann")}
		otherDevice := b.connect("ann")
		otherDevice.start(question("m1", "slow?"))

		require.NoError(t, os.Remove(login))
		for m, ann := range sockets {
			ann.send(m)
			_, err := ann.read()
			require.Error(t, err, "%+v", m)
			require.False(t, os.IsTimeout(err), "%+v: the socket is still open", m)
		}

		s.model.release()
		otherDevice.last()
		a.shutDown()
		assert.Equal(t, []string{"slow? [done]1: slow"}, b.history("ann", "1"))
	})

	t.Run("a poller gives up a call that hangs", func(t *testing.T) {
		s := newSite(t)
		s.telegram.updates.failNext(neverRespond)
		s.telegram.updates.add(7, "tea?")
		s.startPod(binary, pollingEnv...)
		s.telegram.awaitPosts(1)
	})

	t.Run("a poller follows IDs that restart lower", func(t *testing.T) {
		s := newSite(t)
		updates := s.telegram.updates
		updates.add(7, "tea?")
		s.startPod(binary, pollingEnv...)
		s.telegram.awaitPosts(1)
		updates.awaitCalls(3) // The second call has ended without an update.

		updates.restartIDs()
		updates.add(7, "milk?")
		s.telegram.awaitPosts(2)
		updates.awaitConfirmed()
	})

	t.Run("a poller's panic does not end the pod", func(t *testing.T) {
		s := newSite(t)
		p := s.startPod(binary, pollingEnv...)
		s.telegram.updates.add(7, "unreadable?")
		p.WaitFor("a planted defect")
		assert.Equal(t, "[done]1: tea", p.connect("ann").ask(question("m1", "tea?")))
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
