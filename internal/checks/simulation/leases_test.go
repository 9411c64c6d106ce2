package simulation_test

import (
	"context"
	"slices"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/middleware/lock"
)

// checkKeys checks that a new run on a plain route has a lease on each of its keys. The caller holds the mutex.
func (s *simulation) checkKeys(r *run) {
	if !slices.Contains(plainRoutes, r.message.route) {
		return
	}
	for _, key := range r.message.keys() {
		if !r.hasKey(key) {
			s.violation("%v runs without the key %s", r, key)
		}
	}
}

// checkExclusion checks that a new run is the only holder of key, and has the highest fence.
// The caller holds the mutex.
func (s *simulation) checkExclusion(r *run, key string) {
	if !r.holding(key) {
		return
	}
	for _, other := range s.runsWhere(func(other *run) bool { return other.hasKey(key) }) {
		if other.holding(key) {
			s.violation("%v and %v both hold the key %s", other, r, key)
		}
		if r.fences[key] != 0 && other.fences[key] >= r.fences[key] {
			s.violation("%v holds the key %s after %v", r, key, other)
		}
	}
}

// checkLoss checks that a lease is lost only after a fault of its pod. The caller holds the mutex.
func (s *simulation) checkLoss(v *visit, lost lock.Lost) {
	if !v.pod.disturbed(v.arrived.Add(-ttl), time.Now()) {
		s.violation("%v has lost the key %s without a fault: %v", v.pod, lost.Key, lost.Err)
	}

	// A fault can free a forgotten lease before checkRecovery finds it. Only a record can delay a release.
	if !v.left.IsZero() && time.Since(v.left) > ttl && !v.message.route.recorded() {
		s.violation("%s has not released the key %s", v.message.id, lost.Key)
	}
}

// watchLease checks that the store has the same token for as long as r holds its key. A comparison
// of the handlers would miss a lease that outlasts its key, unless another request took the key
// at that moment. It also checks that the store does not keep the key for longer than the TTL of r.
func (s *simulation) watchLease(r *run, key string, ended <-chan struct{}) {
	const interval = 200 * time.Millisecond
	first, _ := s.storedLock(key)
	for !base.IsClosed(ended) {
		token, left := s.storedLock(key)
		if token == "" || token != first {
			s.locked(func() {
				mayBeLost := s.latestRestart(time.Now()).After(r.started.Add(-ttl)) // a local hand-off passes on a lost lease
				if r.holding(key) && !mayBeLost {
					s.violation("%v holds the key %s, but the store's token has changed from %q to %q", r, key, first, token)
				}
			})
			return
		}

		if left > r.message.ttl {
			s.locked(func() {
				if r.holding(key) {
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
