//go:build full && !premerge

package main

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
	"github.com/reqlock/reqlock/examples/chatserver/demomodel"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

var randomTime = testkit.Size(time.Second, 20*time.Second)

// An exclusiveModel counts concurrent runs within a session.
type exclusiveModel struct {
	demomodel.Model

	mu       sync.Mutex
	active   map[string]int
	overlaps int
}

func (m *exclusiveModel) Complete(w http.ResponseWriter, r *http.Request, body []byte) {
	session := r.Header.Get(chatapi.UserHeader) + "\n" + r.Header.Get(chatapi.SessionHeader)
	m.count(session, 1)
	defer m.count(session, -1)
	m.Model.Complete(w, r, body)
}

func (m *exclusiveModel) count(session string, n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.active[session] += n; m.active[session] > 1 {
		m.overlaps++
	}
}

func (m *exclusiveModel) running() (n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, k := range m.active {
		n += k
	}
	return n
}

// answerLog records the answers that clients have received.
type answerLog struct {
	mu    sync.Mutex
	calls map[string]call   // by answer ID
	ids   map[string]string // by Idempotency-Key

	joined, interrupted atomic.Bool // whether any response had this outcome
}

func (l *answerLog) add(t *testing.T, c call, key, id string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if earlier, ok := l.calls[id]; ok {
		assert.Equal(t, earlier, c, "different messages share an answer")
	}
	if earlier, ok := l.ids[key]; ok {
		assert.Equal(t, earlier, id, "two answers for Idempotency-Key %s", key)
	}

	l.calls[id] = c
	if key != "" {
		l.ids[key] = id
	}
}

// Clients of three pods send, retry, disconnect and stop answers at random, with
// join, replay and quotas enabled together.
func TestRandomTrafficWithAllFeatures(t *testing.T) {
	const slots = 1
	for _, policy := range []policy{policyWait, policyReject, policyInterrupt} {
		t.Run(string(policy), func(t *testing.T) {
			model := &exclusiveModel{Model: demomodel.Model{Delay: 200 * time.Microsecond}, active: make(map[string]int)}
			c := quotaConfig(limits{tokensPerMonth: 1 << 40, concurrent: slots})
			c.policy, c.wait = policy, 500*time.Millisecond
			bases := servePods(t, 3, redistest.Start(t).Addr(), model, c)
			answers := answerLog{calls: make(map[string]call), ids: make(map[string]string)}

			ctx, stop := context.WithCancel(t.Context())
			defer stop()
			var all sync.WaitGroup
			for seed := range uint64(24) {
				rng := rand.New(rand.NewPCG(seed, 0))
				all.Go(func() {
					for client := newClient(t); ctx.Err() == nil; {
						sendRandom(ctx, t, rng, client, bases[rng.IntN(len(bases))], &answers)
					}
				})
			}

			time.Sleep(randomTime)
			assert.Eventually(t, func() bool { return answers.joined.Load() && answers.interrupted.Load() }, 20*time.Second, 10*time.Millisecond, "no join or no interrupt")
			stop()
			all.Wait()

			assert.Eventually(t, func() bool { return model.running() == 0 }, 5*time.Second, time.Millisecond, "an abandoned answer is still running")
			assert.Zero(t, model.overlaps)
			for user := range 3 {
				assert.Eventually(t, func() bool {
					return remainingQuota(t, bases[user], fmt.Sprint("user", user)).slots == slots
				}, 5*time.Second, 10*time.Millisecond, "a slot has leaked")
			}

			t.Logf("%d answers, %d with an Idempotency-Key", len(answers.calls), len(answers.ids))
			for key, want := range answers.ids {
				c := answers.calls[want]
				_, id, _ := readAnswer(c.awaitReplay(t, bases[0], key), c.stream)
				assert.Equal(t, want, id, key)
			}
		})
	}
}

func sendRandom(ctx context.Context, t *testing.T, rng *rand.Rand, client *http.Client, base string, answers *answerLog) {
	c := call{user: fmt.Sprint("user", rng.IntN(3)), session: fmt.Sprint(rng.IntN(2)), prompt: fmt.Sprint("prompt ", rng.IntN(3)), stream: rng.IntN(2) == 0}
	req, key := c.request(t, base), ""
	if rng.IntN(4) > 0 {
		key = fmt.Sprintf(`"%s, %s, %s, %v, %d"`, c.user, c.session, c.prompt, c.stream, rng.IntN(20))
		req.Header.Set("Idempotency-Key", key)
	}

	if rng.IntN(32) == 0 {
		a := sendStop(t, base, c.session, c.user)
		assert.Equal(t, http.StatusOK, a.status, a.body)
	}

	ctx, disconnect := context.WithCancel(ctx)
	defer disconnect()
	if rng.IntN(4) == 0 {
		time.AfterFunc(time.Duration(rng.IntN(10_000))*time.Microsecond, disconnect)
	}
	a := readResponse(client.Do(req.WithContext(ctx)))
	if ctx.Err() != nil {
		return
	}

	if a.role == "joined" {
		answers.joined.Store(true)
	}
	if strings.Contains(a.body, `"code":"interrupted"`) {
		answers.interrupted.Store(true)
	}

	switch code := gjson.Get(a.body, "error.code").String(); {
	case a.status == http.StatusConflict:
		assert.Contains(t, []string{"interrupted", "in_progress", "cut_short", "outcome_unknown"}, code)
	case a.status == http.StatusTooManyRequests:
		assert.Contains(t, []string{"session_busy", "rate_limit_exceeded"}, code)
	case a.status == http.StatusOK && a.err == nil:
		text, id, complete := readAnswer(a, c.stream)
		assert.True(t, complete && c.quotedIn(text), "%v: %s", c, a.body)
		answers.add(t, c, key, id)
	case a.status == http.StatusOK && c.stream:
		assert.ErrorIs(t, a.err, io.ErrUnexpectedEOF)
		assert.Regexp(t, `("code":"interrupted"[^\n]*|\[DONE\])\n\n$`, a.body)
	default:
		t.Errorf("%v: %d %q %v", c, a.status, a.body, a.err)
	}
}
