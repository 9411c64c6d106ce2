package handoffmodel

// A Step leads from one State to the next.
type Step struct {
	Kind  Kind
	Token Token     // token that the step affects
	Next  Token     // waiter that a leave names
	Pod   int       // pod that takes the step
	Reply ReplyKind // reply to the executed command
	Owner Token     // token that the step grants the lock to
}

// Kind is the kind of a Step. If no more faults occur, the possible step with the lowest Kind is
// next.
type Kind uint8

const (
	Execute Kind = iota // Redis runs a command
	Deliver             // a reply arrives
	Receive             // a grant arrives
	Leave               // Redis runs a leave that names no waiter
	Release             // a holder releases
	Fail                // an unanswered leave is replaced by one that names no waiter
	Reopen              // a waiter opens its inbox
	Begin               // a pod starts its next acquisition
	Poll                // a waiter polls because a poll is due
	Notice              // Redis detects that a connection is dead
	Tick                // time passes
	Expire              // the lock expires

	// The following steps are possible but not guaranteed.
	Join       // a caller joins the local queue
	HandOff    // a holder hands its lease to the next local waiter
	Retry      // a leave got no reply, and is sent again
	EarlyPoll  // a waiter polls before a poll is due
	Renew      // a holder extends its lease
	Cancel     // a waiter gives up
	Crash      // a pod dies
	GiveUp     // a caller gives up on a reply
	LoseGrant  // a grant is lost
	LoseLeave  // a leave is lost: only without LeaveRetried
	BeginAgain // a pod reuses its last token: only without FreshToken
	Cut        // an inbox is disconnected
	Restart    // Redis restarts without its data

	lastGuaranteed = Expire
)

// steps calls report with every possible step and its resulting world, in a deterministic order.
func (w *world) steps(report func(Step, *world)) {
	do := func(s Step, n *world) {
		if n.Redis.Owner != w.Redis.Owner {
			s.Owner = n.Redis.Owner
		}
		n.normalise()
		report(s, n)
	}

	w.networkSteps(do)
	for pod := range w.cfg.Pods {
		// act applies a step of the pod to a copy of the world.
		act := func(k Kind, change func(n *world)) {
			n := *w
			change(&n)
			do(Step{Kind: k, Pod: pod, Token: max(w.current(pod), n.current(pod))}, &n)
		}

		switch p := &w.Pods[pod]; p.Phase {
		case Idle:
			w.idleSteps(pod, act)
		case Waiting:
			w.waitingSteps(pod, act)
		case Holding:
			act(Release, func(n *world) { n.release(pod) })
			if p.HandOffs < w.cfg.HandOffs && p.Waiters[0].Seq != 0 {
				act(HandOff, func(n *world) { n.handOff(pod) })
			}
			if p.Bound < w.bound(pod) && !w.awaitsReply(pod) {
				act(Renew, func(n *world) { n.sendExtend(pod) })
			}
		case Releasing:
			w.releasingSteps(pod, act)
		case Crashed:
			if p.Inbox == HalfOpen {
				act(Notice, func(n *world) { n.Pods[pod].Inbox = Closed })
			}
		}

		w.localWaiterSteps(pod, do)
		w.crashSteps(pod, act)
	}

	w.serverSteps(do)
}

// networkSteps executes, delivers and loses messages in transit, in any order.
func (w *world) networkSteps(do func(Step, *world)) {
	for i, c := range w.Commands {
		if c.Token == 0 {
			break
		}
		n := *w
		reply := n.execute(i)
		do(Step{Kind: Execute, Token: c.Token, Next: c.Next, Reply: reply}, &n)

		if c.Awaited && w.Faults.Replies > 0 {
			n := *w
			n.Faults.Replies--
			n.giveUp(i)
			do(Step{Kind: GiveUp, Token: c.Token, Next: c.Next}, &n)
		}
	}

	for i, a := range w.Replies {
		if a.Token == 0 {
			break
		}
		n := *w
		n.handleReply(take(n.Replies[:], i))
		do(Step{Kind: Deliver, Token: a.Token, Reply: a.Kind}, &n)
	}

	for i, g := range w.Grants {
		if g.Token == 0 {
			break
		}
		if w.acceptsGrants(g.Token) {
			n := *w
			n.receive(take(n.Grants[:], i))
			do(Step{Kind: Receive, Token: g.Token}, &n)
		}

		if w.Faults.Grants > 0 {
			n := *w
			n.Faults.Grants--
			take(n.Grants[:], i)
			do(Step{Kind: LoseGrant, Token: g.Token}, &n)
		}
	}

	// A leave executes eventually, because the pod sends it until it is acknowledged (rule 3).
	for t := Token(1); t <= maxPods*maxAcquisitions; t++ {
		if !w.Leaves.has(t) {
			continue
		}
		n := *w
		n.leave(t)
		do(Step{Kind: Leave, Token: t}, &n)

		if !w.keeps(LeaveRetried) {
			n := *w
			n.Leaves.remove(t)
			do(Step{Kind: LoseLeave, Token: t}, &n)
		}
	}
}

func (w *world) idleSteps(pod int, act func(Kind, func(*world))) {
	p := &w.Pods[pod]
	if w.mayBegin(pod) {
		act(Begin, func(n *world) { n.begin(pod) })
	}
	if !w.keeps(FreshToken) && p.Callers > 0 && w.Leaves.has(tokenOf(pod, p.Callers)) {
		act(BeginAgain, func(n *world) {
			n.Pods[pod].Callers--
			n.begin(pod)
		})
	}
}

// mayBegin reports whether a pod can start another acquisition. Identical pods start in index
// order, which omits only symmetric states.
func (w *world) mayBegin(pod int) bool {
	c := w.cfg.Pods[pod]
	if w.Pods[pod].Callers == 0 {
		for i := range pod {
			if p := &w.Pods[i]; p.Phase == Idle && p.Callers == 0 && w.cfg.Pods[i] == c {
				return false
			}
		}
	}
	return w.Pods[pod].Callers < c.Acquisitions || w.Pods[pod].Waiters[0].Seq != 0
}

func (w *world) waitingSteps(pod int, act func(Kind, func(*world))) {
	p := &w.Pods[pod]
	if w.Faults.Cancels > 0 {
		act(Cancel, func(n *world) { n.Faults.Cancels--; n.cancel(pod) })
	}

	inTime := !w.cfg.FrozenClock && w.keeps(PeriodicPoll)
	switch {
	case w.awaitsReply(pod):
	case p.PollNow && p.Inbox == Open, inTime && p.Since > 0:
		act(Poll, func(n *world) { n.sendAcquire(pod) })
	case inTime, p.PollNow && p.Inbox == Closed: // The inbox could not be opened.
		act(EarlyPoll, func(n *world) { n.sendAcquire(pod) })
	}
	w.inboxSteps(pod, act)
}

func (w *world) inboxSteps(pod int, act func(Kind, func(*world))) {
	switch {
	case w.Pods[pod].Inbox != Open: // Rule 15: the pod eventually detects a dead inbox.
		act(Reopen, func(n *world) { n.Pods[pod].Inbox = Open })
	case w.Faults.Cuts > 0:
		act(Cut, func(n *world) { n.Faults.Cuts--; n.cut(pod, Closed) })
		if !w.cfg.FrozenClock {
			act(Cut, func(n *world) { n.Faults.Cuts--; n.cut(pod, HalfOpen) })
		}
	}
}

func (w *world) releasingSteps(pod int, act func(Kind, func(*world))) {
	if !w.awaitsReply(pod) {
		act(Fail, func(n *world) { n.end(pod) })
		if w.mayRetry(pod) {
			act(Retry, func(n *world) { n.Pods[pod].Retried = true; n.sendLeave(pod) })
		}
	}
	w.inboxSteps(pod, act)
}

// localWaiterSteps generates the steps of the local waiters.
func (w *world) localWaiterSteps(pod int, do func(Step, *world)) {
	p, c := &w.Pods[pod], w.cfg.Pods[pod]
	if w.current(pod) != 0 && p.Callers < c.Acquisitions && (c.Waiters > 0 && p.Waiters[c.Waiters-1].Seq == 0) {
		n := *w
		n.addLocalWaiter(pod)
		do(Step{Kind: Join, Pod: pod, Token: tokenOf(pod, n.Pods[pod].Callers)}, &n)
	}

	for i, c := range p.Waiters {
		if c.Seq != 0 && w.Faults.Cancels > 0 {
			n := *w
			n.Faults.Cancels--
			n.cancelLocalWaiter(pod, i)
			do(Step{Kind: Cancel, Pod: pod, Token: tokenOf(pod, c.Seq)}, &n)
		}
	}
}

func (w *world) crashSteps(pod int, act func(Kind, func(*world))) {
	p := &w.Pods[pod]
	switch {
	case w.Faults.Crashes == 0 || p.Phase == Crashed:
	case w.cfg.FrozenClock:
		if p.Phase == Waiting && !w.awaitsReply(pod) && w.Redis.Owner != w.current(pod) && !w.assumedAlive(w.current(pod)) && w.Leaves&tokensOf(pod) == 0 {
			act(Crash, func(n *world) { n.Faults.Crashes--; n.crash(pod, Closed) })
		}
	case p.Phase != Idle || p.Waiters[0].Seq != 0 || w.Leaves&tokensOf(pod) != 0:
		act(Crash, func(n *world) { n.Faults.Crashes--; n.crash(pod, Closed) })
		if p.Inbox != Closed {
			act(Crash, func(n *world) { n.Faults.Crashes--; n.crash(pod, HalfOpen) })
		}
	}
}

// serverSteps generates clock ticks, lock expiry and restarts.
func (w *world) serverSteps(do func(Step, *world)) {
	r := &w.Redis
	if !w.cfg.FrozenClock && (r.Owner == 0 || r.Age < r.TTL+w.cfg.Drift) {
		n := *w
		n.tick()
		do(Step{Kind: Tick}, &n)
	}

	if !w.cfg.FrozenClock && r.Owner != 0 && r.Age >= r.TTL {
		n := *w
		n.free()
		do(Step{Kind: Expire, Token: r.Owner}, &n)
	}

	if w.Faults.Restarts > 0 {
		n := *w
		n.Faults.Restarts--
		n.restart()
		do(Step{Kind: Restart}, &n)
	}
}
