package simulation_test

import (
	"fmt"
	"math/rand/v2"
	"time"
)

// plainRoutes share their keys, and record no responses.
var plainRoutes = []route{lockRoute, interruptRoute, joinRoute, detachRoute, nestedRoute, nestedDetachRoute, doRoute, acquireAllRoute}

// schedulePlainBursts sends bursts in which jobs and the handlers of different routes compete for the
// keys of lockRoute. Some bursts get a Stop without a name.
func (s *simulation) schedulePlainBursts(random *rand.Rand) (busy []moment) {
	const burstSize = 4
	for range loadRounds {
		var at time.Duration
		for i, index := range random.Perm(len(plainRoutes)) {
			m := s.newPlainMessage(random, plainRoutes[index])
			if i%burstSize == 0 {
				at = between(random, 0, duration)
			}

			start := at + between(random, 0, 300*time.Millisecond)
			busy = append(busy, s.scheduleSenders(random, m, start)...)
			if random.IntN(10) == 0 {
				pod := random.IntN(podCount)
				s.after(start+between(random, 0, m.length()), func() { s.sendStop(m, pod) })
			}
		}
	}
	return busy
}

func (s *simulation) newPlainMessage(random *rand.Rand, r route) *message {
	randomKey := func() string { return fmt.Sprint(lockRoute, random.IntN(3)) }
	m := s.newMessage(r, randomKey())
	m.chooseWork(random)

	// A re-entered Do is always cancelled with its holder, and cannot use a lease of AcquireAll.
	m.reenters = !m.uncancellable && r != acquireAllRoute && random.IntN(2) == 0

	switch r {
	case acquireAllRoute:
		m.secondKey = randomKey()
	case nestedRoute, nestedDetachRoute: // Guards do not sort their keys.
		other := randomKey()
		m.key, m.secondKey = min(m.key, other), max(m.key, other)
	}
	return m
}

// scheduleDoubleClicks adds clients that leave a detached handler, and immediately send their message
// again. Some of the handlers need more time than detachLimit allows.
func (s *simulation) scheduleDoubleClicks(random *rand.Rand) (busy []moment) {
	for i := range loadRounds {
		m := s.newMessage(detachRoute, fmt.Sprint("clicked", i))
		m.steps = 3
		m.stepTime = between(random, 100*time.Millisecond, detachLimit*2/3)

		at := between(random, 0, duration)
		first := sender{message: m, pod: random.IntN(podCount), attempts: 1, leaveAfter: between(random, latency, m.stepTime)}
		second := sender{message: m, pod: random.IntN(podCount), attempts: 3}
		s.after(at, func() { s.send(first) })
		s.after(at+first.leaveAfter, func() { s.send(second) })
		busy = append(busy, moment{at + first.leaveAfter, first.pod})
	}
	return busy
}

// scheduleSlowInterrupts sends a Stop from another pod while a long holder gets late replies. The holder
// can usually renew its lease, and the fault lasts for longer than the TTL.
func (s *simulation) scheduleSlowInterrupts(random *rand.Rand) (busy []moment) {
	for i, r := range []route{lockRoute, interruptRoute, detachRoute, doRoute, chatRoute} {
		m := s.newMessage(r, fmt.Sprint("stopped", i))
		m.stepTime = 6 * ttl

		at := between(random, 0, duration-m.length())
		pod := random.IntN(podCount)
		s.after(at, func() { s.send(sender{message: m, pod: pod, attempts: 1}) })

		slowFrom := at + between(random, ttl/20, ttl/3)
		slow := disturbance{kind: delay, servers: s.allServers(), replyDelay: between(random, ttl/8, ttl/3)}
		s.after(slowFrom, func() { s.injectFault([]int{pod}, slow, ttl*3/2) })

		stopAt := slowFrom + between(random, 0, ttl/4)
		s.after(stopAt, func() { s.sendStop(m, (pod+1)%podCount) })
		busy = append(busy, moment{stopAt, pod})
	}
	return busy
}

// scheduleQuietInterrupt stops a detached handler whose client has left. It does so after all faults,
// so that each simulation has both events.
func (s *simulation) scheduleQuietInterrupt() {
	const at = duration + 7*ttl
	m := s.newMessage(detachRoute, "quiet")
	m.stepTime = ttl

	s.after(at, func() { s.send(sender{message: m, pod: 0, attempts: 1, leaveAfter: ttl / 8}) })
	s.after(at+ttl/6, func() { s.sendStop(m, 1) })
}
