package simulation_test

import (
	"context"
	"slices"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/middleware/lock"
)

// checkExclusion checks that a new run is the only holder of its key, and has the highest fence.
// The caller holds the mutex.
func (s *simulation) checkExclusion(r *run) {
	if !r.holding() {
		return
	}
	for _, other := range s.runsWhere(func(other *run) bool { return other.key == r.key }) {
		if other.holding() {
			s.violation("%v and %v both hold their key", other, r)
		}
		if r.fence != 0 && other.fence >= r.fence {
			s.violation("%v holds its key after %v", r, other)
		}
	}
}

// checkLoss checks that a lease is lost only after a fault of its pod. The caller holds the mutex.
func (s *simulation) checkLoss(v *visit, lost lock.Lost) {
	if !v.pod.disturbed(v.arrived.Add(-ttl), time.Now()) {
		s.violation("%v has lost the key %s without a fault: %v", v.pod, lost.Key, lost.Err)
	}
}

// watchLease checks that the store has the same token for as long as r holds its key. A comparison
// of the handlers would miss a lease that outlasts its key, unless another request took the key
// at that moment. It also checks that the store does not keep the key for longer than the TTL of r.
func (s *simulation) watchLease(r *run, ended <-chan struct{}) {
	const interval = 200 * time.Millisecond
	first, _ := s.storedLock(r.key)
	for !base.IsClosed(ended) {
		token, left := s.storedLock(r.key)
		if token == "" || token != first {
			s.locked(func() {
				if r.holding() {
					s.violation("%v holds its key, but the store's token has changed from %q to %q", r, first, token)
				}
			})
			return
		}

		if left > r.message.ttl {
			s.locked(func() {
				if r.holding() {
					s.violation("%v has the TTL %v, but the store keeps its key for %v", r, r.message.ttl, left)
				}
			})
			return
		}
		base.SleepOrWake(context.Background(), min(interval, left), ended)
	}
}

// storedLock returns the token that holds a key on a majority, or "", and the time until it expires.
func (s *simulation) storedLock(key string) (token string, left time.Duration) {
	name := "reqlock:{" + key + "}:lock"
	if s.locker == "redsynclock" {
		name = "reqlock:mutex:" + key
	}

	ttls := make(map[string][]time.Duration)
	for _, server := range s.store.Servers {
		if token, err := server.Get(name); err == nil {
			ttls[token] = append(ttls[token], server.TTL(name))
		}
	}

	majority := 1
	if s.topology == bubble.Quorum {
		majority = 2
	}
	for token, copies := range ttls {
		if len(copies) >= majority {
			slices.Sort(copies)
			return token, copies[len(copies)-majority]
		}
	}
	return "", 0
}
