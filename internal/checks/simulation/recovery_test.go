package simulation_test

import (
	"slices"
	"time"

	"github.com/reqlock/reqlock/middleware/slots"
)

// checkRecovery checks that no key, slot or concurrent request is left over, and that every pod
// serves every route at the first attempt.
func (s *simulation) checkRecovery() {
	s.checkKeysAreFree()

	for pod := range podCount {
		for i, r := range slices.Concat(routes, []route{detachRoute, nestedRoute, nestedDetachRoute, doRoute, acquireAllRoute}) {
			m := s.newMessage(r, string(r)+"0")
			m.user = users[1+(pod+i)%(len(users)-1)]
			start := time.Now()
			resp := s.send(sender{message: m, pod: pod, attempts: 1})
			if took := time.Since(start); !resp.looksComplete() || took > time.Second {
				s.locked(func() { s.violation("%s has received %+v after %v, although all faults have ended", m.id, resp, took) })
			}
			time.Sleep(100 * latency) // the client gets a final event before the guard has released the key
		}
	}

	if s.hasStreams() {
		s.checkSlotsAreFree()
	}
}

func (s *simulation) checkKeysAreFree() {
	for key := range s.usedKeys() {
		if token, left := s.storedLock(key); token != "" {
			s.locked(func() { s.violation("the key %s is still locked for %v", key, left) })
		}
	}
}

// usedKeys returns the keys of all runs and messages. A rejected message can have held one of its keys.
func (s *simulation) usedKeys() map[string]bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	keys := make(map[string]bool)
	for _, r := range s.runs {
		for key := range r.fences {
			keys[key] = true
		}
	}
	for _, m := range s.messages {
		for _, key := range m.keys() {
			keys[key] = true
		}
	}
	return keys
}

func (s *simulation) checkSlotsAreFree() {
	var held []*slots.Slot
	for i := range poolSize {
		slot, err := s.pod(i).pool.Acquire(s.t.Context(), "tenant")
		if err != nil {
			s.locked(func() { s.violation("only %d of %d slots are free: %v", i, poolSize, err) })
			break
		}
		held = append(held, slot)
	}

	for _, slot := range held {
		slot.Release()
	}
}

// checkProgress fails a simulation that passes the other checks only because little has happened.
func (s *simulation) checkProgress() {
	const minPercent, minPercentPerRoute = 40, 10
	const minFaults = 90 // more than 500 on the six back ends
	s.mu.Lock()
	defer s.mu.Unlock()

	sent, served := make(map[route]int), make(map[route]int)
	total := 0
	for _, m := range s.messages {
		sent[m.route]++
		if m.served {
			served[m.route]++
			total++
		}
	}
	s.t.Logf("served %d of %d messages: %v of %v; faults: %v", total, len(s.messages), served, sent, s.faults)

	if total*100 < minPercent*len(s.messages) {
		s.violation("only %d of %d messages were served", total, len(s.messages))
	}
	for r, n := range sent {
		if served[r]*100 < minPercentPerRoute*n {
			s.violation("only %d of %d messages to /%s were served", served[r], n, r)
		}
	}
	if s.reuses == 0 {
		s.violation("no request was rejected for reusing an Idempotency-Key")
	}
	if !slices.ContainsFunc(s.runs, func(r *run) bool { return !r.interrupted.IsZero() }) {
		s.violation("no Stop was confirmed before it had reached its holder")
	}
	if !slices.ContainsFunc(s.runs, func(r *run) bool { return r.message.route.detached() && r.outlivedClient() }) {
		s.violation("no detached handler has outlived its client")
	}

	faults := 0
	for _, kind := range allFaults {
		faults += s.faults[kind]
		if s.faults[kind] == 0 {
			s.violation("the fault %q has never occurred", kind)
		}
	}
	if faults < minFaults {
		s.violation("only %d faults have occurred", faults)
	}
}
