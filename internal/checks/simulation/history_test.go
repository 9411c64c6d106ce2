package simulation_test

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"
)

// A history is the record of a simulation.
type history struct {
	start      time.Time
	lines      []string
	violations []string

	messages []*message
	visits   []*visit
	runs     []*run
	faults   map[faultKind]int // the number of faults that have occurred
	reuses   int               // the number of denials with the reason "reused"
}

func newHistory() history { return history{start: time.Now(), faults: make(map[faultKind]int)} }

// A run is one call of a guarded handler, or of the function of once.Do.
type run struct {
	id      string
	message *message
	visit   *visit
	ctx     context.Context
	key     string
	fence   uint64

	started, ended time.Time // ended is zero while the handler runs
	cancelled      time.Time // the end of ctx, which can follow the end of the handler
	settling       bool      // whether the handler has begun to end its reservation
	finished       bool      // whether the handler has done all its work
	cause          error     // the cause of ctx when the handler returned
}

func (r *run) String() string {
	return fmt.Sprintf("%s of %s (%v, key %s, fence %d)", r.id, r.message.id, r.visit.pod, r.key, r.fence)
}

// working reports whether the handler runs and has not been cancelled.
func (r *run) working() bool { return r.ended.IsZero() && r.visit.pod.alive() && r.ctx.Err() == nil }

// holding reports whether the handler runs under its lease. A cancelled handler keeps its key
// until it returns, unless the Locker has reported the loss of the lease.
func (r *run) holding() bool {
	return r.working() || (r.ended.IsZero() && r.visit.pod.alive() && !r.visit.lost)
}

// A visit is one request on a pod.
type visit struct {
	pod           *pod
	message       *message // nil for a Stop or a resume
	arrived, left time.Time
	deadline      time.Time // the outer deadline, or zero
	lost          bool      // whether the Locker has reported the loss of the request's lease
}

// timedOut reports whether the request has reached its outer deadline.
func (v *visit) timedOut() bool {
	end := cmp.Or(v.left, time.Now())
	return !v.deadline.IsZero() && !v.deadline.After(end)
}

type visitKey struct{}

// The methods below must be called with the simulation's mutex held.

func (h *history) logf(format string, args ...any) {
	h.lines = append(h.lines, fmt.Sprintf("%9.4f ", time.Since(h.start).Seconds())+fmt.Sprintf(format, args...))
}

func (h *history) violation(format string, args ...any) {
	h.logf("VIOLATION: "+format, args...)
	h.violations = append(h.violations, h.lines[len(h.lines)-1])
}

func (h *history) noteFault(kind faultKind, format string, args ...any) {
	h.faults[kind]++
	h.logf("FAULT %s: %s", kind, fmt.Sprintf(format, args...))
}

// findMessage returns the first matching message, or nil.
func (h *history) findMessage(match func(*message) bool) *message {
	if i := slices.IndexFunc(h.messages, match); i >= 0 {
		return h.messages[i]
	}
	return nil
}

func (h *history) runsWhere(match func(*run) bool) []*run {
	return slices.DeleteFunc(slices.Clone(h.runs), func(r *run) bool { return !match(r) })
}

// doubtfulVisits counts the requests of the matching messages whose pod can have died before it had
// cleaned up.
func (h *history) doubtfulVisits(match func(*message) bool) (n int) {
	for _, v := range h.visits {
		if v.message != nil && match(v.message) && !v.pod.outlived(v.left) {
			n++
		}
	}
	return n
}

// locked calls f with the mutex held. f must not wait, because a wait for a mutex stops the clock.
func (s *simulation) locked(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

func (s *simulation) report(seed uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.violations) > 0 || s.t.Failed() {
		s.t.Errorf("history:\n%s\n\nseed %d has these violations:\n%s", strings.Join(s.lines, "\n"), seed, strings.Join(s.violations, "\n"))
	}
}
