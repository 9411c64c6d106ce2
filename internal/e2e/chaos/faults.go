package main

import (
	"math/rand/v2"
	"time"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

// A fault is one kind of failure. inject returns after it has repaired the failure.
type fault struct {
	name    string
	mayLose history.Loss
	inject  func(*rand.Rand)

	pause   time.Duration // documented time that the recovery takes in addition to that of the back end
	cleanUp func()        // the step after the recovery, which the pods must not need; can be nil
}

// throttleFault gives a pod more work than its CPU limit allows.
const throttleFault = "throttle a pod"

// persist waits while a fault lasts. About half of the faults outlast a lease.
func persist(random *rand.Rand) { time.Sleep(between(random, history.TTL/10, history.TTL*9/4)) }

func pick[T any](random *rand.Rand, list []T) T { return list[random.IntN(len(list))] }

// podFaults returns the faults that apply to every back end.
func podFaults(l *load, config history.PodConfig) []fault {
	pods := l.pods
	network := func(name string, set func(link *redistest.Proxy, on bool)) fault {
		return fault{name: name, mayLose: history.Contact, inject: func(random *rand.Rand) {
			for _, link := range pickLinks(random, pods) {
				set(link, true)
				defer set(link, false)
			}
			persist(random)
		}}
	}
	return []fault{
		{name: "kill a pod", inject: func(random *rand.Rand) {
			p := pick(random, pods)
			p.Kill()
			p.killed = history.Now()
			time.Sleep(between(random, 0, history.TTL/2))
			p.Restart()
			p.awaitListener()
		}},
		{name: "pause a pod", mayLose: history.Contact, inject: pauseFault("", pods).inject},
		{name: throttleFault, mayLose: history.Contact, inject: func(random *rand.Rand) {
			p := random.IntN(len(pods))
			stop := pods[p].Throttle(20*time.Millisecond, 100*time.Millisecond)
			defer stop()
			l.saturate(random, p, config.TTL(history.Busy))
		}},
		{name: "cut connections", inject: func(random *rand.Rand) {
			for range 8 {
				time.Sleep(between(random, 0, 300*time.Millisecond))
				for _, link := range pickLinks(random, pods) {
					link.CutAll()
				}
			}
		}},
		{name: "delay packets", inject: func(random *rand.Rand) {
			for _, link := range pickLinks(random, pods) {
				link.Delay(between(random, 0, 300*time.Millisecond))
				defer link.Delay(0)
			}
			persist(random)
		}},
		network("drop packets", (*redistest.Proxy).BlackHole),
		network("drop replies", (*redistest.Proxy).DropReplies),
		network("hold packets back", (*redistest.Proxy).Hold),
		{name: "long outage", inject: func(random *rand.Rand) { cutOffAll(random, l, func() {}) }},
		{name: "shut down during an outage", inject: func(random *rand.Rand) {
			p := pick(random, pods)
			cutOffAll(random, l, p.Terminate)
			p.restartAfterShutdown()
		}},
	}
}

// cutOffAll makes all stores unreachable for longer than a lease while payments run, and calls
// meanwhile early in that outage. The pods get their connections back one after another.
func cutOffAll(random *rand.Rand, l *load, meanwhile func()) {
	pods := l.pods
	l.startPayments(random)
	set := pick(random, []func(*redistest.Proxy, bool){(*redistest.Proxy).BlackHole, (*redistest.Proxy).Hold})
	for _, p := range pods {
		for _, link := range p.links {
			set(link, true)
		}
	}
	time.Sleep(history.TTL / 10)
	meanwhile()
	time.Sleep(between(random, history.TTL*3/2, history.TTL*5/2))
	for _, i := range random.Perm(len(pods)) {
		time.Sleep(between(random, history.TTL/4, history.TTL/2))
		for _, link := range pods[i].links {
			set(link, false)
		}
	}
}

// pickLinks returns all links of one pod, and sometimes one link of any pod too.
func pickLinks(random *rand.Rand, pods []*pod) (links []*redistest.Proxy) {
	if random.IntN(2) == 0 {
		links = append(links, pick(random, pick(random, pods).links))
	}
	return append(links, pick(random, pods).links...)
}

type pausable interface {
	Pause()
	Resume()
}

func pauseFault[P pausable](name string, processes []P) fault {
	return fault{name: name, inject: func(random *rand.Rand) {
		p := pick(random, processes)
		p.Pause()
		persist(random)
		p.Resume()
	}}
}
