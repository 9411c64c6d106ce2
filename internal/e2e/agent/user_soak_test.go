//go:build soak

package agent_test

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

// A user sends random inputs to random pods, and repeats each until it is stored.
type user struct {
	*chat
	random   *rand.Rand
	isTarget bool

	sent     []input
	labels   []string        // accepted messages
	stopped  map[string]bool // labels of the messages that preceded a Stop
	started  map[string]bool // actions that had started when their Stop was stored
	approved map[string]int  // number of the user's requests at the mock when an action was approved
	problems []string
}

func newUser(c *chat, seed uint64) *user {
	return &user{chat: c, random: rand.New(rand.NewPCG(seed, 0)), stopped: map[string]bool{}, started: map[string]bool{}, approved: map[string]int{}}
}

func (u *user) act() {
	if u.isTarget {
		u.say("ticket ticket mail")
	} else {
		u.improvise()
	}

	// The user decides about each tool, until the chat is idle.
	for deadline := time.Now().Add(3 * patience); time.Now().Before(deadline); time.Sleep(300 * time.Millisecond) {
		v := u.view()
		if v.Status == "idle" || !u.decide(v) {
			return
		}
	}
}

func (u *user) improvise() {
	for i := range 2 + u.random.IntN(6) {
		switch choice := u.random.IntN(10); {
		case i == 0, choice < 3:
			u.say(u.randomPlan())
		case choice < 5:
			u.stopAgent(fmt.Sprint("s", i))
		case choice < 7:
			u.deliver(u.sent[u.random.IntN(len(u.sent))]) // a late retry
		default:
			u.decide(u.view())
		}
		time.Sleep(time.Duration(u.random.Int64N(int64(1500 * time.Millisecond))))
	}
}

func (u *user) randomPlan() (plan string) {
	words := []string{"search", "ticket", "ticket", "mail", "ticket+mail", "ticket+ticket"}
	for range u.random.IntN(4) {
		plan += words[u.random.IntN(len(words))] + " "
	}
	return plan
}

func (u *user) say(plan string) {
	label := fmt.Sprint("m", len(u.labels))
	u.labels = append(u.labels, label)
	u.send(u.message(label, plan))
}

func (u *user) stopAgent(id string) {
	u.send(stop(id))
	for _, call := range u.view().calls() {
		started := slices.Contains([]string{"running", "done", "failed", "unknown"}, call.State)
		if started && !u.stopped[labelOf(actionOf(call))] {
			u.started[actionOf(call)] = true
		}
	}
	for _, label := range u.labels {
		u.stopped[label] = true
	}
}

// decide approves or refuses a waiting tool. It returns false if that tool has ignored a decision.
func (u *user) decide(v view) bool {
	call := v.awaiting()
	switch {
	case call.ID == "":
		return true
	case slices.Contains(u.sent, approval(call)), slices.Contains(u.sent, refusal(call)):
		u.report("%s has ignored a decision", actionOf(call))
		return false
	case u.random.IntN(4) == 0:
		u.send(refusal(call))
	default:
		u.approved[actionOf(call)] = len(u.mock.requestsOf(u.user))
		u.send(approval(call))
	}
	return true
}

// send stores a new input, sometimes with a double click. Half of the inputs have a page that runs the chat.
func (u *user) send(in input) {
	u.sent = append(u.sent, in)
	if u.random.IntN(3) == 0 {
		go u.post(u.anyPod(), in)
	}
	u.deliver(in)
	if u.random.IntN(2) == 0 {
		u.open(u.anyPod())
	}
}

func (u *user) deliver(in input) {
	u.retry(func(p *pod, timeout sitetest.Change) bool {
		answer := u.post(p, in, timeout)
		if answer.Err != nil || answer.StatusCode == http.StatusServiceUnavailable {
			return false
		}
		if answer.StatusCode != http.StatusNoContent {
			u.report("%v was rejected: %s", in, answer.Text)
		}
		return true
	})
}

func (u *user) view() (v view) {
	u.retry(func(p *pod, timeout sitetest.Change) bool {
		var err error
		v, err = u.read(p, timeout)
		return err == nil
	})
	return v
}

func (u *user) retry(attempt func(p *pod, timeout sitetest.Change) (done bool)) {
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); time.Sleep(200 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(u.t.Context(), 2*time.Second)
		done := attempt(u.anyPod(), sitetest.Context(ctx))
		cancel()
		if done {
			return
		}
	}
	u.report("no pod responds")
}

// anyPod does not use u.random, so that retries do not change the user's later inputs.
func (u *user) anyPod() *pod { return u.pods[rand.IntN(len(u.pods))] }

func (u *user) report(format string, args ...any) {
	u.problems = append(u.problems, u.user+": "+fmt.Sprintf(format, args...))
}

func actionOf(c call) string {
	var arguments struct{ Action string }
	_ = json.Unmarshal([]byte(c.Arguments), &arguments)
	return arguments.Action
}

func labelOf(action string) string {
	label, _, _ := strings.Cut(action, ".")
	return label
}

// check compares the final chat with the user's inputs, and with the effects at the mock.
func (u *user) check(v view) {
	if v.Status != "idle" {
		u.report("the chat ends as %q", v.Status)
	}
	u.checkEffects(v)
	u.checkTurns(v)
}

func (u *user) checkEffects(v view) {
	effects := counts{}
	for i, r := range u.mock.requestsOf(u.user) {
		if r.name == "model" {
			continue
		}
		effects[r.action]++
		if effects[r.action] > 1 && r.name != "search" { // A read-only tool runs again after a crash.
			u.report("%s of %s has %d effects", r.action, r.name, effects[r.action])
		}
		if at, ok := u.approved[r.action]; r.name == "mail" && (!ok || i < at) {
			u.report("%s has acted without its approval", r.action)
		}
		if u.stopped[labelOf(r.action)] && !u.started[r.action] {
			u.report("%s has started after its Stop", r.action)
		}
	}

	for _, call := range v.calls() {
		n := effects[actionOf(call)]
		falseSuccess := call.State == "done" && n == 0
		hiddenEffect := (call.State == "refused" || call.State == "stopped") && n > 0
		if falseSuccess || hiddenEffect {
			u.report("%s is %s, but has %d effects", actionOf(call), call.State, n)
		}
	}
}

func (u *user) checkTurns(v view) {
	var labels, open []string // open has the messages that are neither answered nor stopped.
	answers := 0
	for _, turn := range v.Chat.Turns {
		switch turn.Kind {
		case "message":
			label := strings.TrimPrefix(turn.ID, "message:")
			labels = append(labels, label)
			open = append(open, label)
		case "answer":
			if !strings.HasPrefix(turn.Text, fmt.Sprint(answers, ":")) {
				u.report("%q is a stale answer", turn.Text)
			}
			answers++
			_, received, _ := strings.Cut(turn.Text, ": ")
			open = slices.DeleteFunc(open, func(label string) bool { return slices.Contains(strings.Split(received, ","), label) })
		case "stop":
			open = nil
		default:
			u.report("the run has failed: %s", turn.Note)
		}
	}

	if !slices.Equal(labels, u.labels) {
		u.report("the chat has the messages %v, and not %v", labels, u.labels)
	}
	if len(open) > 0 || len(v.last().Calls) > 0 {
		u.report("the chat lacks an answer or a Stop after %v", u.labels)
	}
}
