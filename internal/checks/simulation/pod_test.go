package simulation_test

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/slots"
)

const (
	latency  = 500 * time.Microsecond // of each direction of a healthy link
	wait     = 2 * time.Second
	maxHold  = 2 * ttl // of a payment
	poolSize = 3
)

// A pod is one process of the service, from its start to its death.
type pod struct {
	name   string
	locks  locker
	budget *quota.Budget
	pool   *slots.Pool // nil on a quorum
	server *http.Server
	client *http.Client // sends requests to this pod

	clients, redis *bubble.Link

	died         time.Time // zero while the pod lives
	disturbances []*disturbance
}

type locker interface {
	lock.Locker
	io.Closer
}

func (p *pod) String() string { return p.name }
func (p *pod) alive() bool    { return p.died.IsZero() }

// disturbed reports whether the pod's link to Redis had a fault at any time in an interval.
func (p *pod) disturbed(from, to time.Time) bool {
	return slices.ContainsFunc(p.disturbances, func(d *disturbance) bool { return !d.from.After(to) && !d.to.Before(from) })
}

// outlived reports whether the pod had a whole TTL without a fault in which to store the result
// and the charge of a request. end is the end of that request, or zero.
func (p *pod) outlived(end time.Time) bool {
	quietFrom := func(t time.Time) bool {
		return !t.Before(end) && t.Add(ttl).Before(p.died) && !p.disturbed(t.Add(1), t.Add(ttl))
	}
	if p.alive() || end.IsZero() {
		return p.alive()
	}
	return quietFrom(end) || slices.ContainsFunc(p.disturbances, func(d *disturbance) bool { return quietFrom(d.to) })
}

func (s *simulation) startPod(index int) *pod {
	p := &pod{name: fmt.Sprintf("pod %d.%.0f", index, time.Since(s.start).Seconds()), redis: s.store.NewLink()}
	p.redis.Delay(latency, latency)
	p.locks = must(s.newLocker(p.redis, s.observer(p)))
	estimate := quota.WithEstimate(func(*http.Request, []byte) quota.Estimate { return quota.Estimate{Prompt: reservedTokens} })
	p.budget = must(quota.For(p.locks, []quota.Scope{{Subject: user, Limits: limits}}, estimate))
	if s.hasStreams() {
		p.pool = must(slots.New(p.locks, slots.Config{Name: "model", Size: poolSize, Wait: wait}))
	}

	newRouter := s.newServeMux
	if index == ginPod {
		newRouter = s.newGinRouter
	}
	routers := make(routersByTTL)
	for _, leaseTTL := range []time.Duration{ttl, shortTTL} {
		routers[leaseTTL.String()] = newRouter(p, s.newGuards(p, leaseTTL))
	}

	p.server = &http.Server{Handler: routers, ErrorLog: log.New(serverLog{s}, "", 0)}
	p.client, p.clients = bubble.Serve(s.t, p.server)
	return p
}

func (p *pod) stop() {
	_ = p.server.Close()
	_ = p.locks.Close() // fails if the pod is dead
}

func (b backend) newLocker(link *bubble.Link, observer lock.Observer) (locker, error) {
	switch quorum := b.topology == bubble.Quorum; {
	case b.locker == "redislock" && quorum:
		return redislock.NewQuorum(link.Clients(), redislock.WithObserver(observer))
	case b.locker == "redislock":
		return redislock.New(link.Client(), redislock.WithObserver(observer))
	case quorum:
		return redsynclock.NewQuorum(link.Clients(), redsynclock.WithObserver(observer))
	default:
		return redsynclock.New(link.Client(), redsynclock.WithObserver(observer))
	}
}

func (s *simulation) observer(p *pod) lock.Observer {
	return func(ctx context.Context, event lock.Event) {
		s.mu.Lock()
		defer s.mu.Unlock()
		if !p.alive() {
			return
		}

		s.logf("%v: %T%+v", p, event, event)
		if lost, ok := event.(lock.Lost); ok {
			v := ctx.Value(visitKey{}).(*visit)
			v.lost = true
			s.checkLoss(v, lost)
		}
	}
}

// A serverLog turns the logs of net/http and gin, which have the panics of handlers, into violations.
type serverLog struct{ *simulation }

func (l serverLog) Write(line []byte) (int, error) {
	// outerMiddleware sets its status without knowing whether the response has begun.
	assert.True(l.t, strings.Contains(string(line), "superfluous response.WriteHeader"), "%s", line)
	return len(line), nil
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}
