package preset_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/slots"
)

const (
	concurrentUsers = 8
	actionsPerUser  = 5
	wordsPerAnswer  = 4
	poolSize        = 3
)

// TestConversations lets simulated users take random actions on two pods. A user's name is the
// seed of that user's actions.
func TestConversations(t *testing.T) {
	eachChatBackend(t, func(t *testing.T, backend chatBackend) {
		const withSlots, withBudget, withInterrupt = 1, 2, 4
		setups := testkit.Size([]int{withSlots | withBudget, withInterrupt}, []int{0, 1, 2, 3, 4, 5, 6, 7})
		users := testkit.Size(2*concurrentUsers, 2000/len(setups))
		for _, setup := range setups {
			sim := &simulation{interrupts: setup&withInterrupt != 0}
			t.Run(fmt.Sprintf("slots=%t,budget=%t,interrupt=%t", setup&withSlots != 0, setup&withBudget != 0, sim.interrupts), func(t *testing.T) {
				sim.start(t, backend, setup&withSlots != 0, setup&withBudget != 0)

				var next atomic.Int64
				var wg sync.WaitGroup
				for range concurrentUsers {
					wg.Go(func() {
						for n := int(next.Add(1)); n <= users && !t.Failed(); n = int(next.Add(1)) {
							sim.converse(uint64(setup*10_000 + n))
						}
					})
				}
				wg.Wait()

				sim.checkSlots()
			})
		}
	})
}

type simulation struct {
	*chatService
	interrupts bool
	pool       *slots.Pool   // nil without slots
	budget     *quota.Budget // nil without a budget
	messages   sync.Map      // ID to *message
}

// A message is one text that a user has sent, possibly in several requests.
type message struct {
	chatRequest
	think, save time.Duration // before the first word, and after [DONE]
	gate        chan struct{} // holds the answer after its first word
	open        func()
	holdsKey    chan struct{}
	acquired    func()

	mayStop     bool // whether the user has stopped or superseded it
	mustNotRun  bool
	runs        atomic.Int32
	interrupted atomic.Bool // before [DONE]
	action      int
	clients     []string // what each client has received
}

func (sim *simulation) start(t *testing.T, backend chatBackend, withSlots, withBudget bool) {
	sim.chatService = startChat(t, backend, http.HandlerFunc(sim.answer), func(store lock.Locker) []middleware.Option {
		opts := []middleware.Option{middleware.WithObserver(func(ctx context.Context, e lock.Event) {
			if _, ok := e.(lock.Acquired); ok {
				sim.messageOf(ctx).acquired()
			}
		})}

		if sim.interrupts {
			opts = append(opts, middleware.WithInterrupt(testkit.LongTimeout))
		}
		if withSlots {
			sim.pool = newPool(t, store, poolSize)
			opts = append(opts, middleware.WithSlots(sim.pool, user))
		}

		if withBudget {
			limits := func(*http.Request) []quota.Limit {
				return []quota.Limit{quota.Tokens(1e9, quota.PerDay(nil)), quota.Concurrent(2)}
			}
			var err error
			sim.budget, err = quota.For(store, []quota.Scope{{Subject: user, Limits: limits}})
			require.NoError(t, err)
			opts = append(opts, middleware.WithQuota(sim.budget))
		}
		return opts
	})
}

func (sim *simulation) messageOf(ctx context.Context) *message {
	m, _ := sim.messages.Load(ctx.Value(messageIDKey{}))
	return m.(*message)
}

func (sim *simulation) answer(w http.ResponseWriter, r *http.Request) {
	m := sim.messageOf(r.Context())
	m.runs.Add(1)
	time.Sleep(m.think)

	for i := range wordsPerAnswer {
		if r.Context().Err() != nil {
			m.interrupted.Store(true)
			return
		}
		writeWord(w, fmt.Sprint(m.id, "/", i))
		select {
		case <-m.gate:
		case <-r.Context().Done():
		case <-time.After(testkit.LongTimeout): // A lost Stop must not hang the test.
		}
	}

	writeDone(w)
	time.Sleep(m.save)
}

// A conversation is the state of one user.
type conversation struct {
	*simulation
	*rand.Rand
	user     string
	sent     []*message
	lateStop *message // an ended message whose Stop is still on its way
}

func (sim *simulation) converse(seed uint64) {
	c := &conversation{simulation: sim, Rand: rand.New(rand.NewPCG(seed, 0)), user: fmt.Sprint(seed)}
	actions := []func(*message){c.read, c.doubleClick, c.retry, c.stopEarly, c.stopOnTime, c.stopRacing, c.stopLate, c.reload, c.loseConnection, c.secondTab}
	for range actionsPerUser {
		m := c.newMessage()
		m.action = c.IntN(len(actions))
		actions[m.action](m)
		m.open()
	}
	c.check()
}

// newMessage returns a message that often repeats the previous text, and often has no Idempotency-Key.
func (c *conversation) newMessage() *message {
	m := &message{
		chatRequest: chatRequest{pod: c.IntN(2), user: c.user, id: fmt.Sprint(c.user, ".", len(c.sent))},
		think:       c.pause(), save: c.pause(), gate: make(chan struct{}), holdsKey: make(chan struct{}),
	}
	m.open, m.acquired = sync.OnceFunc(func() { close(m.gate) }), sync.OnceFunc(func() { close(m.holdsKey) })

	if m.text = m.id; len(c.sent) > 0 && c.IntN(3) > 0 {
		m.text = c.sent[len(c.sent)-1].text
	}
	if c.IntN(2) == 0 {
		m.key = m.id
	}

	c.sent = append(c.sent, m)
	c.messages.Store(m.id, m)
	return m
}

func (c *conversation) pause() time.Duration { return time.Duration(c.IntN(3)) * 10 * time.Millisecond }

// again repeats the request of m, on any pod.
func (c *conversation) again(m *message) *chatReply {
	q := m.chatRequest
	q.pod = c.IntN(2)
	return c.send(q)
}

func (c *conversation) resume(lastEventID string) *chatReply {
	return c.send(chatRequest{pod: c.IntN(2), user: c.user, lastEventID: lastEventID})
}

// begin sends m and waits for its first word. The Stop of an earlier message arrives then.
func (c *conversation) begin(m *message) *chatReply {
	reply := c.send(m.chatRequest)
	if reply.begun() && c.lateStop != nil {
		assert.False(c.t, c.stop(c.IntN(2), c.user, c.lateStop.key), "late Stop of %s", c.lateStop.id)
		c.lateStop = nil
	}
	return reply
}

// collect lets the answer continue, and records what each client gets.
func (c *conversation) collect(m *message, replies ...*chatReply) {
	m.open()
	for _, reply := range replies {
		m.clients = append(m.clients, reply.wait())
	}
}

func (c *conversation) read(m *message) { c.collect(m, c.begin(m)) }

func (c *conversation) doubleClick(m *message) {
	if m.key != "" {
		c.collect(m, c.send(m.chatRequest), c.again(m))
		return
	}

	second := m.chatRequest
	second.pod = c.sharingPod(m.pod, c.IntN(2))

	a, b := c.send(m.chatRequest), c.send(second)
	a.begun() // A click after the end of the answer would be a new message.
	b.begun()
	c.collect(m, a, b)
}

func (c *conversation) retry(m *message) {
	m.key = m.id
	c.read(m)
	c.collect(m, c.again(m))
}

func (c *conversation) stopEarly(m *message) {
	m.key, m.mayStop, m.mustNotRun = m.id, true, true
	assert.False(c.t, c.stop(c.IntN(2), c.user, m.key), "early Stop of %s", m.id)
	c.collect(m, c.send(m.chatRequest))
}

// stopOnTime does not wait for the end of the response, so the next message follows immediately.
func (c *conversation) stopOnTime(m *message) {
	reply := c.begin(m)
	m.mayStop, m.open = true, func() {}
	assert.True(c.t, c.stop(c.IntN(2), c.user, m.key), "Stop of %s", m.id)
	c.t.Cleanup(func() { assert.Equal(c.t, m.id+"/0 aborted", reply.wait()) })
}

func (c *conversation) stopRacing(m *message) {
	m.key, m.mayStop = m.id, true
	reply := c.send(m.chatRequest)
	time.Sleep(time.Duration(c.IntN(3000)) * time.Microsecond)
	c.stop(c.IntN(2), c.user, m.key)
	<-reply.done
	assert.Error(c.t, reply.err, "the Stop of %s was lost", m.id)
	c.collect(m, reply)
}

func (c *conversation) stopLate(m *message) {
	m.key = m.id
	c.read(m)
	c.lateStop = m
}

// reload leaves as soon as the message holds its key, and then asks the stream route.
func (c *conversation) reload(m *message) {
	first := c.send(m.chatRequest)
	select {
	case <-m.holdsKey:
	case <-first.started:
	case <-first.done:
	}
	first.leave()

	reply := c.resume("")
	// The log opens one round trip after the grant.
	for start := time.Now(); !reply.begun() && errors.Is(reply.err, errNothingRuns) && time.Since(start) < testkit.LongTimeout/4; {
		time.Sleep(5 * time.Millisecond)
		reply = c.resume("")
	}
	c.collect(m, reply)
}

func (c *conversation) loseConnection(m *message) {
	first := c.begin(m)
	first.leave()
	<-first.done
	if m.key != "" && c.IntN(2) == 0 {
		c.collect(m, c.again(m))
		return
	}
	rest := c.resume(first.lastID)
	m.open()
	m.clients = append(m.clients, strings.Join(append(first.words, rest.wait()), " "))
}

func (c *conversation) secondTab(m *message) {
	first, other := c.begin(m), c.newMessage()
	other.key, m.mayStop = other.id, c.interrupts
	second := c.send(other.chatRequest)
	if c.IntN(2) == 0 {
		other.mayStop, other.mustNotRun = true, !c.interrupts
		time.Sleep(c.pause())
		c.stop(c.IntN(2), c.user, other.key)
	}
	c.collect(m, first)
	c.collect(other, second)
}

// check waits until the user's last handler has returned, and checks all messages.
func (c *conversation) check() {
	key, _ := keyfuncs.Join(keyfuncs.Const(c.user), keyfuncs.Const("chat"))(nil)
	lease, err := c.locks.Acquire(c.t.Context(), key, lock.Options{Wait: testkit.LongTimeout / 4})
	if !assert.NoError(c.t, err, "the key of %s remains", c.user) {
		return
	}
	assert.NoError(c.t, lease.Release(c.t.Context()))

	for _, m := range c.sent {
		var whole []string
		for i := range wordsPerAnswer {
			whole = append(whole, fmt.Sprint(m.id, "/", i))
		}

		what := fmt.Sprintf("%s (action %d, key %q, text %q)", m.id, m.action, m.key, m.text)
		for _, got := range m.clients {
			if words, failure := cutFailure(got); failure == "" || !m.mayStop {
				assert.Equal(c.t, strings.Join(whole, " "), got, what)
			} else {
				assert.True(c.t, strings.HasPrefix(strings.Join(whole, " "), words), "%s: got %q", what, got)
			}
		}

		switch runs := int(m.runs.Load()); {
		case m.mustNotRun:
			assert.Zero(c.t, runs, what)
		case m.mayStop:
			assert.LessOrEqual(c.t, runs, 1, what)
		default:
			assert.Equal(c.t, 1, runs, what)
			assert.False(c.t, m.interrupted.Load(), what)
		}
	}

	if c.budget != nil {
		running, err := c.budget.Balance(c.t.Context(), quota.Account{Subject: c.user}, quota.Concurrent(2))
		assert.NoError(c.t, err)
		assert.Zero(c.t, running.Used, "a reservation of %s remains", c.user)
	}
}

// cutFailure splits the result of a client whose message was stopped.
func cutFailure(result string) (words, failure string) {
	for _, failure := range []string{"aborted", "409 interrupted"} {
		if words, ok := strings.CutSuffix(result, failure); ok {
			return strings.TrimSpace(words), failure
		}
	}
	return result, ""
}

func (sim *simulation) checkSlots() {
	for i := 0; sim.pool != nil && i < poolSize; i++ {
		slot, err := sim.pool.Acquire(sim.t.Context(), "auditor")
		require.NoError(sim.t, err, "a slot remains")
		defer slot.Release()
	}
}
