package handoffmodel

import (
	"fmt"
	"strings"
)

// trace returns the steps that lead to a State.
func (e *explorer) trace(number int32) []Step {
	steps, _ := e.replay(number)
	return steps
}

// replay repeats the steps that lead to a State.
func (e *explorer) replay(number int32) ([]Step, *world) {
	if number == 0 {
		return nil, start(e.cfg)
	}
	from := e.origins[number]
	steps, w := e.replay(from.number)
	step, w := w.pick(func(choice int32, _ Step, _ *world) bool { return choice == from.choice })
	return append(steps, step), w
}

// rest follows the successors of a State until they repeat or end, and returns those steps.
func (e *explorer) rest(number int32) (steps []Step) {
	_, w := e.replay(number)
	for visited := map[int32]bool{}; !visited[number] && e.successors[number] >= 0; number = e.successors[number] {
		visited[number] = true
		var step Step
		step, w = w.pick(func(_ int32, s Step, n *world) bool {
			return s.Kind <= lastGuaranteed && e.numbers[n.State] == e.successors[number]
		})
		steps = append(steps, step)
	}
	return steps
}

// pick takes the first step that fits.
func (w *world) pick(fits func(choice int32, s Step, n *world) bool) (step Step, to *world) {
	choice := int32(0)
	w.steps(func(s Step, n *world) {
		if to == nil && fits(choice, s, n) {
			step, to = s, &world{cfg: w.cfg, State: n.State}
		}
		choice++
	})
	return step, to
}

// String describes the violation step by step.
func (v *Violation) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "%s, after %d steps:\n", v.Property, len(v.Trace))
	for i, s := range v.Trace {
		fmt.Fprintf(&b, "%3d. %s\n", i+1, s)
	}

	if v.Property == NotServed {
		fmt.Fprintf(&b, "without further faults, only these steps follow:\n")
		for _, s := range v.Rest {
			fmt.Fprintf(&b, "   - %s\n", s)
		}
	}
	return b.String()
}

// String returns the step as a sentence. Pods are named by letters, and tokens
// by their pod and number: B2 is the second acquisition of pod B.
func (s Step) String() string {
	var text string
	switch t, pod := s.Token, podName(s.Pod); s.Kind {
	case Execute:
		text = fmt.Sprintf("Redis runs a command of %s: %s", t, s.Reply)
		if s.Next != 0 {
			text = fmt.Sprintf("Redis runs the leave of %s for %s: %s", t, s.Next, s.Reply)
		}
	case Deliver:
		text = fmt.Sprintf("%s receives the reply: %s", t, s.Reply)
	case Receive:
		text = fmt.Sprintf("%s receives a grant", t)
	case Leave:
		text = fmt.Sprintf("Redis runs the leave of %s", t)
	case Release:
		text = fmt.Sprintf("%s releases", t)
	case Fail:
		text = fmt.Sprintf("%s falls back to a leave that names no waiter", t)
	case Join:
		text = fmt.Sprintf("%s joins the local queue", t)
	case HandOff:
		text = fmt.Sprintf("the lease of %s is handed to the next local waiter", t)
	case Retry:
		text = fmt.Sprintf("%s repeats its leave", t)
	case Reopen:
		text = fmt.Sprintf("%s opens its inbox", pod)
	case Begin:
		text = fmt.Sprintf("%s sends its first acquire", t)
	case Poll, EarlyPoll:
		text = fmt.Sprintf("%s polls", t)
	case Notice:
		text = fmt.Sprintf("Redis detects that the connection of %s is dead", pod)
	case Tick:
		text = "time passes"
	case Expire:
		text = fmt.Sprintf("the lock of %s expires", t)
	case Renew:
		text = fmt.Sprintf("%s extends its lease", t)
	case Cancel:
		text = fmt.Sprintf("%s gives up waiting", t)
	case Crash:
		text = fmt.Sprintf("%s dies", pod)
	case GiveUp:
		text = fmt.Sprintf("%s gives up on a reply", t)
	case LoseGrant:
		text = fmt.Sprintf("a grant to %s is lost", t)
	case LoseLeave:
		text = fmt.Sprintf("the leave of %s is lost", t)
	case BeginAgain:
		text = fmt.Sprintf("%s sends an acquire while its leave is in transit", t)
	case Cut:
		text = fmt.Sprintf("the inbox of %s is disconnected", pod)
	case Restart:
		text = "Redis restarts without its data"
	}

	if s.Owner != 0 && s.Reply != Owned {
		text += fmt.Sprintf("; the lock is granted to %s", s.Owner)
	}
	return text
}

func (t Token) String() string {
	return fmt.Sprintf("%s%d", podName(t.pod()), t.seq())
}

func podName(pod int) string { return string('A' + rune(pod)) }

func (r ReplyKind) String() string {
	return [...]string{
		Owned:     "it is the owner",
		Queued:    "queued",
		Subscribe: "queued, subscribe",
		GivenUp:   "given up",
		Extended:  "extended",
		NotYours:  "not yours",
	}[r]
}
