package handoffmodel

import "math/bits"

// normalise maps equivalent States to one canonical form, so that only one of them is explored.
func (w *world) normalise() {
	w.forget()
	w.renumber()
	sortList(w.Commands[:], func(c Command) int {
		return int(c.Token)<<16 | int(c.Next)<<8 | bit(c.Extend)<<7 | bit(c.Awaited)<<6 | bit(c.Inbox)<<5 | int(c.Age)
	})
	sortList(w.Replies[:], func(a Reply) int { return int(a.Token) }) // a pod awaits one at a time
	sortList(w.Grants[:], func(g Grant) int { return int(g.Token)<<8 | int(g.Fence) })
}

// forget removes state that can no longer have an effect.
func (w *world) forget() {
	drop(w.Commands[:], func(c Command) bool { return c.Extend && !c.Awaited }) // It could only extend a lock that its token still owns.
	drop(w.Grants[:], func(g Grant) bool { return g.Token != 0 && w.stale(g) })

	open := w.Leaves // tokens that can still appear in a command
	for _, c := range w.Commands {
		open.add(c.Token)
		open.add(c.Next)
	}

	for pod := range w.cfg.Pods {
		p := &w.Pods[pod]
		open.add(w.current(pod))
		for _, c := range p.Waiters {
			if c.Seq != 0 {
				open.add(tokenOf(pod, c.Seq))
			}
		}
		if p.Phase == Releasing && !w.keeps(SecondNamesPresent) {
			open.add(tokenOf(pod, p.Next))
		}

		p.PollNow = p.PollNow && w.cfg.FrozenClock // otherwise it may poll at any time
		if w.cfg.Without == AllRules {
			p.Floor = 0 // Grants up to the floor were just dropped, and later ones are above it.
		}
	}

	w.Doubts &= open
	w.Redis.Tombstones &= open
}

// stale reports whether a grant will never count.
func (w *world) stale(g Grant) bool {
	p := &w.Pods[g.Token.pod()]
	early := w.isLocalWaiter(g.Token) || w.waits(g.Token) && p.Unanswered
	if !early && !w.counts(g) {
		return true // the token does not come back, and the floor does not fall
	}
	// The grant is waiting for a reply, or is too late for the current bound. The next reply will
	// have a higher floor, unless that reply is already in transit.
	return w.cfg.Without == AllRules && (early || p.Since >= w.bound(g.Token.pod())) && !w.replyInTransit(g.Token)
}

// renumber closes the gaps in fences and tickets.
func (w *world) renumber() {
	var fences, tickets uint64 // the numbers in use
	w.fences(func(f *Fence) { fences |= 1 << *f })
	if w.Redis.Owner != 0 {
		fences |= 1 << w.first()
	}
	w.fences(func(f *Fence) { *f = Fence(rank(fences, uint8(*f))) })
	w.tickets(func(t *Ticket) { tickets |= 1 << *t })
	w.tickets(func(t *Ticket) { *t = Ticket(rank(tickets, uint8(*t))) })
}

// rank returns how many numbers of a set are from 1 to n.
func rank(set uint64, n uint8) int { return bits.OnesCount64(set & (1<<(n+1) - 2)) }

func (w *world) fences(visit func(*Fence)) {
	visit(&w.Redis.Fence)
	visit(&w.Newest)
	for i := range w.Pods {
		visit(&w.Pods[i].Floor)
	}
	for i := range w.Replies {
		visit(&w.Replies[i].Fence)
	}
	for i := range w.Grants {
		visit(&w.Grants[i].Fence)
	}
}

func (w *world) tickets(visit func(*Ticket)) {
	for i := range w.Pods {
		p := &w.Pods[i]
		visit(&p.Ticket)
		for j := range p.Waiters {
			visit(&p.Waiters[j].Ticket)
		}
	}
	for i := range w.Redis.Queue {
		visit(&w.Redis.Queue[i].Ticket)
	}
}

// sortList sorts the used elements of a list.
func sortList[E comparable](list []E, key func(E) int) {
	var end E
	for i := range list {
		for j := i; j > 0 && list[j] != end && key(list[j]) < key(list[j-1]); j-- {
			list[j], list[j-1] = list[j-1], list[j]
		}
	}
}

func bit(b bool) int {
	if b {
		return 1
	}
	return 0
}
