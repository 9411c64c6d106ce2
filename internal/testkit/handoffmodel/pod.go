package handoffmodel

// begin starts a pod's next acquisition with a new token (rule 4), and sends its acquire.
func (w *world) begin(pod int) {
	p := &w.Pods[pod]
	if p.Waiters[0].Seq == 0 {
		w.addLocalWaiter(pod)
	}
	w.promoteWaiter(pod)
	w.sendAcquire(pod)
}

// become enters a phase and clears the fields of the previous phase.
func (p *Pod) become(phase Phase) {
	*p = Pod{Phase: phase, Seq: p.Seq, Callers: p.Callers, Waiters: p.Waiters, Inbox: p.Inbox}
}

// sendAcquire sends the acquire of a waiter.
func (w *world) sendAcquire(pod int) {
	p := &w.Pods[pod]
	p.PollNow = false
	if !w.keeps(BoundOfAnswered) {
		p.Since, p.Queued = 0, false
	}
	put(w.Commands[:], Command{Token: w.current(pod), Inbox: p.Inbox != Closed, Awaited: true})
}

// sendExtend extends a holder's lease. Unless Config.Slow is set, this is one step, because a late
// extend only gains less time and affects only its own token's lock.
func (w *world) sendExtend(pod int) {
	t := w.current(pod)
	if w.cfg.Slow {
		put(w.Commands[:], Command{Token: t, Extend: true, Awaited: true})
	} else {
		w.handleReply(w.extend(t))
	}
}

// awaitsReply reports whether a pod awaits a reply for its current token.
func (w *world) awaitsReply(pod int) bool {
	t := w.current(pod)
	for i := range w.Commands {
		if c := &w.Commands[i]; c.Awaited && c.Token == t {
			return true
		}
	}
	return w.replyInTransit(t)
}

// replyInTransit reports whether a reply to a token is in transit.
func (w *world) replyInTransit(t Token) bool {
	for _, a := range w.Replies {
		if a.Token == t || a.Left == t {
			return true
		}
	}
	return false
}

// execute runs a command in Redis, and replies if the sender still waits.
func (w *world) execute(i int) (r ReplyKind) {
	c := take(w.Commands[:], i)
	var a Reply
	switch {
	case c.Extend:
		a = w.extend(c.Token)
	case c.Next != 0:
		a = w.leaveTo(c.Token, c.Next, c.Inbox)
		a.Left = c.Token
	default:
		a = w.acquire(c.Token, c.Inbox)
	}
	a.Age = c.Age

	switch {
	case c.Awaited && w.cfg.Slow:
		put(w.Replies[:], a)
	case c.Awaited:
		w.handleReply(a)
	}
	return a.Kind
}

// giveUp stops waiting for the reply to a command, which can still execute.
func (w *world) giveUp(i int) {
	c := &w.Commands[i]
	if !c.Awaited {
		return
	}

	c.Awaited, c.Age = false, 0
	switch {
	case c.Extend:
	case c.Next == 0:
		w.Doubts.add(c.Token)
	case w.keeps(DoubtOfNext): // rule 12
		w.Doubts.add(c.Next)
	}
}

// handleReply processes a reply in the pod.
func (w *world) handleReply(a Reply) {
	pod := a.Token.pod()
	p := &w.Pods[pod]
	if !w.keeps(BoundFromSending) || a.Left != 0 && !w.keeps(NextFromSending) {
		a.Age = 0
	}
	if a.Left != 0 && !w.promoteNamedWaiter(a.Token) {
		return
	}

	switch a.Kind {
	case Extended:
		if b := w.bound(pod); b > a.Age {
			p.Bound = max(p.Bound, b-a.Age)
		}
		return
	case NotYours:
		w.end(pod) // The lease is lost immediately.
		return
	}

	if !w.keeps(DoubtStays) {
		w.Doubts.remove(a.Token)
	}
	if p.Phase != Waiting {
		return // A grant arrived before the reply.
	}

	switch a.Kind {
	case Owned:
		w.hold(pod, a.Age, a.Fence)
	case Queued, Subscribe: // rule 2
		if w.keeps(BoundOfAnswered) {
			p.Since = a.Age
		}
		if w.keeps(FloorOfNewest) || p.Unanswered {
			p.Floor = a.Fence
		}

		p.Unanswered = false
		p.Queued = p.Inbox != Closed
		if a.Kind == Subscribe {
			// A late command of this token could still record the old inbox.
			p.Queued = !w.Doubts.has(a.Token)
		}
		p.PollNow = p.PollNow || a.Kind == Subscribe && w.keeps(PollWithInbox) // rule 10
	case GivenUp:
		if w.cfg.Without == AllRules {
			w.violated = WaiterGivenUp
		}
		w.end(pod)
	}
}

// acceptsGrants reports whether a token's pod processes grants for the token now. The pod buffers
// grants until it has a reply (rule 2).
func (w *world) acceptsGrants(t Token) bool {
	return !w.keeps(GrantKept) ||
		w.waits(t) && (!w.Pods[t.pod()].Unanswered || !w.keeps(ReplyBeforeGrant))
}

// receive processes a grant. A pod that has given up the token ignores the grant, because the
// token's leave will free the lock or has already freed it.
func (w *world) receive(g Grant) {
	if !w.counts(g) {
		return
	}
	p := &w.Pods[g.Token.pod()]
	switch {
	case p.Unanswered && w.keeps(ReplyBeforeGrant):
	case !w.keeps(BoundBeforeGrant):
		w.hold(g.Token.pod(), 0, g.Fence)
	default:
		w.hold(g.Token.pod(), p.Since, g.Fence)
	}
}

// counts reports whether a grant is valid for its waiter (rule 2).
func (w *world) counts(g Grant) bool {
	return w.waits(g.Token) && (g.Fence > w.Pods[g.Token.pod()].Floor || !w.keeps(GrantAboveFloor))
}

// hold starts a lease that was granted at most since ticks ago. If no time is left, the pod keeps
// waiting and sends another acquire.
func (w *world) hold(pod int, since Ticks, f Fence) {
	if since >= w.bound(pod) {
		return
	}
	w.checkStart(f)
	p := &w.Pods[pod]
	p.become(Holding)
	p.Bound = w.bound(pod) - since
}

// bound returns how long a holder can rely on a new lease. Redis keeps the lock for that many
// ticks of the pod's clock, plus at most Drift.
func (w *world) bound(pod int) Ticks {
	ttl := w.cfg.Pods[pod].TTL
	if !w.keeps(DriftAllowed) {
		return ttl + w.cfg.Drift
	}
	return ttl
}

// end gives up the current token, whether it is granted, queued, lost or still unanswered.
func (w *world) end(pod int) {
	t := w.current(pod)
	w.abandonReplies(t)
	w.Leaves.add(t)
	w.Pods[pod].become(Idle)
}

// abandonReplies stops waiting for all replies to a token.
func (w *world) abandonReplies(t Token) {
	for i := range w.Commands {
		if w.Commands[i].Token == t {
			w.giveUp(i)
		}
	}

	drop(w.Replies[:], func(a Reply) bool {
		if a.Token != t {
			return false
		}
		w.Doubts.add(t)
		return true
	})
}

// cancel stops waiting. It also sends a leave, because the lock may have been granted.
func (w *world) cancel(pod int) {
	t := w.current(pod)
	w.end(pod)
	if !w.keeps(CancelFrees) {
		w.dequeue(t)
		w.Leaves.remove(t)
	}
}

// crash stops a pod without any clean-up. Its commands can still execute, and Redis may still
// count its connection.
func (w *world) crash(pod int, inbox Inbox) {
	for i := range w.Commands {
		if t := w.Commands[i].Token; t != 0 && t.pod() == pod {
			w.giveUp(i)
		}
	}
	drop(w.Replies[:], func(a Reply) bool { return a.Token != 0 && a.Token.pod() == pod })
	w.Leaves &^= tokensOf(pod)
	w.Doubts &^= tokensOf(pod)
	w.Pods[pod] = Pod{Phase: Crashed, Inbox: inbox}
}

// cut disconnects a waiter's inbox and drops the grants in transit.
func (w *world) cut(pod int, to Inbox) {
	w.loseInbox(pod, to)
	drop(w.Grants[:], func(g Grant) bool { return g.Token != 0 && g.Token.pod() == pod })
}

// loseInbox records that a pod receives no more grants and may have missed one (rule 10).
func (w *world) loseInbox(pod int, to Inbox) {
	p := &w.Pods[pod]
	p.Inbox, p.Queued = to, false
	switch {
	case !w.keeps(PollAfterCut), w.awaitsReply(pod) && !w.keeps(CutBeforeReply):
	case p.Phase == Waiting, p.Phase == Releasing:
		p.PollNow = true
	}
}
