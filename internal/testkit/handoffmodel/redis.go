package handoffmodel

// acquire models the script that a waiter runs first and then periodically. It can execute at any
// time after it was sent, even after the waiter has given up.
func (w *world) acquire(t Token, inbox bool) Reply {
	r := &w.Redis
	if r.Owner == t {
		return w.own(t)
	}
	if r.Tombstones.has(t) { // rule 3
		w.dequeue(t)
		if !w.inGracePeriod(t) {
			w.grantIfFree()
		}
		return Reply{Token: t, Kind: GivenUp}
	}

	w.enter(t, inbox)
	if r.Owner == 0 && !w.inGracePeriod(t) {
		w.grant(t)
	}
	if r.Owner == t {
		w.dequeue(t)
		return Reply{Token: t, Kind: Owned, Fence: w.first()}
	}

	if !inbox && !w.keeps(QueueBeforeInbox) {
		w.dequeue(t)
	}
	return w.notYet(t, inbox)
}

// own returns the reply to a token that is already the owner.
func (w *world) own(t Token) Reply {
	r := &w.Redis
	if w.keeps(OwnedRearms) { // rule 6
		r.Age, r.TTL = 0, w.ttl(t)
	}
	return Reply{Token: t, Kind: Owned, Fence: w.first()}
}

// notYet returns the reply to a queued token. The reply has the fence floor (rule 2). The next
// fence will be above the floor, and no earlier fence is, even across a restart.
func (w *world) notYet(t Token, inbox bool) Reply {
	a := Reply{Token: t, Kind: Queued, Fence: w.nextFence() - 1}
	if !w.keeps(FloorByClock) {
		a.Fence = w.Redis.Fence
	}
	if !inbox {
		a.Kind = Subscribe // rule 10
	}
	return a
}

// leave models the script for both release and cancel. Execution and acknowledgement are one step,
// because a repeated leave has no effect.
func (w *world) leave(t Token) {
	mayGrant := w.mayGrant(t)
	w.remove(t)
	if mayGrant && w.keeps(LeaveGrants) { // rule 8
		w.grantIfFree()
	}
	w.Leaves.remove(t)
}

// leaveTo models a leave that names the next local waiter. The script queues that waiter and
// replies as it would to the waiter's own acquire (rule 12). It can execute twice, and long after
// the waiter has cancelled.
func (w *world) leaveTo(t, next Token, inbox bool) Reply {
	r := &w.Redis
	mayGrant := w.mayGrant(t)
	w.remove(t)

	if r.Owner == next && w.keeps(SecondFindsNext) {
		if !w.keeps(SecondRearms) {
			return Reply{Token: next, Kind: Owned, Fence: w.first()}
		}
		return w.own(next)
	}

	if r.Tombstones.has(next) && w.keeps(TombstoneOfNext) {
		if mayGrant {
			w.grantIfFree()
		}
		return Reply{Token: next, Kind: GivenUp}
	}

	w.enter(next, inbox)
	if r.Owner == 0 && mayGrant {
		if !w.keeps(NextInOrder) {
			w.dequeue(next)
			w.give(next)
		} else {
			w.grant(next)
		}
		if r.Owner == next {
			return Reply{Token: next, Kind: Owned, Fence: w.first()}
		}
	}
	return w.notYet(next, inbox)
}

// mayGrant reports whether a token's leave may grant the key, which it may only if the leave frees
// the key. A key that is already free may have a holder that Redis lost in a restart (rule 9).
// Waiters get such a key through their next acquire.
func (w *world) mayGrant(t Token) bool {
	return w.Redis.Owner == t || !w.keeps(LeaveGrantsOwn)
}

// remove deletes a token's lock or its queue entry. An owner has no entry.
func (w *world) remove(t Token) {
	if w.Doubts.has(t) && w.keeps(Tombstone) { // rule 3
		w.Redis.Tombstones.add(t)
	}

	if w.Redis.Owner == t {
		w.free()
		return
	}

	if w.keeps(LeaveDequeues) {
		w.dequeue(t)
	}
	if !w.keeps(LeaveCompares) {
		w.free()
	}
}

// extend is the script that resets the TTL of a token's lock.
func (w *world) extend(t Token) Reply {
	r := &w.Redis
	if r.Owner == t {
		r.Age, r.TTL = 0, w.ttl(t)
		return Reply{Token: t, Kind: Extended}
	}
	return Reply{Token: t, Kind: NotYours}
}

// enter puts a token into the queue, or refreshes its entry there. The ticket
// stays (rule 13).
func (w *world) enter(t Token, inbox bool) {
	q := &w.Redis.Queue
	n := 0
	for ; q[n].Token != 0; n++ {
		if q[n].Token == t {
			if w.keeps(PollRefreshes) { // rule 11
				q[n].Age = 0
			}
			q[n].Inbox = inbox
			return
		}
	}

	e := Entry{Token: t, Ticket: w.ticket(t), Inbox: inbox}
	if e.Ticket == 0 || !w.keeps(TicketByAge) {
		e.Ticket = w.nextTicket()
	}

	for ; n > 0 && q[n-1].Ticket > e.Ticket; n-- {
		q[n] = q[n-1]
	}
	q[n] = e
}

// assumedAlive reports whether a token's entry is assumed to be alive without an inbox (rule 10).
func (w *world) assumedAlive(t Token) bool {
	for _, e := range w.Redis.Queue {
		if e.Token == t {
			return !e.Inbox
		}
	}
	return false
}

func (w *world) dequeue(t Token) {
	q := &w.Redis.Queue
	for i := range q {
		if q[i].Token == t {
			take(q[:], i)
			return
		}
	}
}

func (w *world) grantIfFree() {
	if w.Redis.Owner == 0 {
		w.grant(0)
	}
}

// grant gives the free key to the oldest live waiter (rule 8). A waiter is live if its entry was
// refreshed in time and Redis counts its inbox, if it has one (rules 1 and 10). The requester, if
// there is one, is always live and needs no message.
func (w *world) grant(requester Token) {
	r := &w.Redis
	switch {
	case requester != 0 && !w.keeps(NoBarging):
		w.give(requester)
		return
	case requester != 0 && !w.keeps(AcquireGrants) && r.Queue[1].Token != 0:
		return
	}

	for r.Queue[0].Token != 0 {
		e := take(r.Queue[:], 0)
		switch {
		case e.Token == requester:
			w.give(requester)
			return
		case e.Age >= life:
		case !e.Inbox:
			w.give(e.Token)
			return
		case w.inbox(e.Token) != Closed || !w.keeps(SkipUncounted):
			w.give(e.Token)
			w.publish(Grant{Token: e.Token, Fence: w.first()})
			return
		case !w.keeps(CountFirst) && w.Pods[e.Token.pod()].Phase != Crashed:
			// A subscriber on another node receives the grant but is not counted.
			put(w.Grants[:], Grant{Token: e.Token, Fence: w.nextFence()})
		}
	}
}

// inGracePeriod reports whether the grace period after a restart applies to requester. In this
// period, Redis may have lost the holder of a key that appears free (rule 9).
func (w *world) inGracePeriod(requester Token) bool {
	left := w.Redis.GracePeriod
	switch {
	case !w.keeps(GracePeriod):
		return false
	case !w.keeps(GraceForLongestTTL):
		return left+w.ttl(requester) > w.cfg.longestTTL()
	}
	return left > 0
}

// give makes a token the owner, with a new block of fences.
func (w *world) give(t Token) {
	w.checkOrder(t)
	r := &w.Redis
	r.Fence = w.nextFence() + w.block() - 1
	r.SameTick = !w.keeps(FenceByCounter)
	r.Owner, r.Age, r.TTL = t, 0, w.ttl(t) // rule 6
	if w.freed != 0 && !w.keeps(TTLOfWaiter) {
		r.TTL = w.freed
	}
}

// first returns the first fence of the owner's block.
func (w *world) first() Fence { return w.Redis.Fence + 1 - w.block() }

// publish sends a grant, which can arrive late or never.
func (w *world) publish(g Grant) {
	if w.inbox(g.Token) == Open {
		put(w.Grants[:], g)
	}
}

// free deletes the lock, or lets it expire.
func (w *world) free() {
	r := &w.Redis
	w.freed = r.TTL
	r.Owner, r.Age, r.TTL = 0, 0, 0
}

// restart loses all data and connections. Pending commands never execute, and the inbox of every
// pod closes. Grants that were already published can still arrive.
func (w *world) restart() {
	w.Redis = Redis{}
	w.Redis.GracePeriod = w.cfg.longestTTL()
	for pod := range w.cfg.Pods {
		w.loseInbox(pod, Closed)
	}
	for i := range w.Commands {
		w.giveUp(i)
	}
	clear(w.Commands[:])
}
