package sockets_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// An updateQueue imitates https://core.telegram.org/bots/api#getupdates. The conflict between two calls
// is that of Telegram's server, https://github.com/tdlib/telegram-bot-api.
type updateQueue struct {
	t *testing.T

	mu          sync.Mutex
	nextID      int
	unconfirmed []queuedUpdate
	calls       []time.Time        // the start of each call
	failures    []http.HandlerFunc // the responses to the next calls
}

type queuedUpdate struct {
	id   int
	json string
}

func (q *updateQueue) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var params struct {
		Offset, Timeout int
		AllowedUpdates  []string `json:"allowed_updates"`
	}
	if err := json.NewDecoder(r.Body).Decode(&params); err != nil {
		refuse(w, http.StatusBadRequest, "Bad Request: "+err.Error(), "")
		return
	}
	assert.Positive(q.t, params.Timeout)
	assert.Contains(q.t, params.AllowedUpdates, "message")

	call, fail := q.begin()
	if fail != nil {
		fail(w, r)
		return
	}

	deadline := time.Now().Add(time.Duration(params.Timeout) * time.Second)
	for r.Context().Err() == nil {
		updates, conflict := q.read(call, params.Offset)
		if conflict {
			refuse(w, http.StatusConflict, "Conflict: terminated by other getUpdates request; make sure that only one bot instance is running", "")
			return
		}
		if len(updates) > 0 || time.Now().After(deadline) {
			fmt.Fprintf(w, `{"ok":true,"result":[%s]}`, strings.Join(updates, ","))
			return
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// begin returns the number of a new call, and its failure or nil.
func (q *updateQueue) begin() (call int, fail http.HandlerFunc) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.calls = append(q.calls, time.Now())
	if len(q.failures) > 0 {
		fail = q.failures[0]
		q.failures = q.failures[1:]
	}
	return len(q.calls), fail
}

// read forgets the updates below offset, and returns up to 100 others. It reports a conflict if a later call has begun.
func (q *updateQueue) read(call, offset int) (updates []string, conflict bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if call != len(q.calls) {
		return nil, true
	}

	q.unconfirmed = slices.DeleteFunc(q.unconfirmed, func(u queuedUpdate) bool { return u.id < offset })
	for _, u := range q.unconfirmed[:min(100, len(q.unconfirmed))] {
		updates = append(updates, u.json)
	}
	return updates, false
}

// add queues a user's text. changes has pairs of an old and a new part of the update's JSON.
func (q *updateQueue) add(user int, text string, changes ...string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	update := strings.NewReplacer(changes...).Replace(textUpdate(q.nextID, user, text))
	q.unconfirmed = append(q.unconfirmed, queuedUpdate{q.nextID, update})
	q.nextID++
}

// restartIDs imitates a week without updates, after which Telegram chooses a random ID.
func (q *updateQueue) restartIDs() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.nextID = 100
}

// failNext sets the responses to the next calls, which confirm nothing. A nil handler leaves its call unchanged.
func (q *updateQueue) failNext(failures ...http.HandlerFunc) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.failures = failures
}

func (q *updateQueue) callTimes() []time.Time {
	q.mu.Lock()
	defer q.mu.Unlock()
	return slices.Clone(q.calls)
}

func (q *updateQueue) countUnconfirmed() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.unconfirmed)
}

func (q *updateQueue) awaitCalls(n int) {
	q.t.Helper()
	require.Eventually(q.t, func() bool { return len(q.callTimes()) >= n }, patience, 10*time.Millisecond)
}

func (q *updateQueue) awaitConfirmed() {
	q.t.Helper()
	require.Eventually(q.t, func() bool { return q.countUnconfirmed() == 0 }, patience, 10*time.Millisecond)
}

// neverRespond stands for a call that does not reach Telegram.
func neverRespond(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }
