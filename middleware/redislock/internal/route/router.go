// Package route finds the servers of a key. A [Router] keeps each key on one server,
// and a [Quorum] keeps each key on all its members.
package route

import (
	"context"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/redis/redisconn"
	"github.com/reqlock/reqlock/middleware/redislock/internal/async"
	"github.com/reqlock/reqlock/middleware/redislock/internal/node"
	"github.com/reqlock/reqlock/middleware/redislock/internal/wire"
)

// RedirectPause is the longest pause between attempts while a slot is being migrated.
const RedirectPause = 50 * time.Millisecond

// A Topology maps Redis keys to servers.
type Topology interface {
	// Locate returns the server of key. It blocks for at most Timeouts.Call, and not
	// at all after its first success.
	Locate(ctx context.Context, key string) (*node.Server, error)

	// Next returns the server to use for key after from returned err, which may be nil.
	// That is from itself, unless the key is known to have moved. Next does not block.
	Next(key string, from *node.Server, err error) *node.Server

	// Breaker returns the circuit breaker for key, or nil if there is none. It does not block.
	Breaker(key string) *node.Breaker

	// Masters returns the servers that together have all keys.
	Masters(ctx context.Context) ([]*node.Server, error)

	Start()
	Close() error
}

// A Router sends each call to the server of its key.
type Router struct {
	Topology
	Env       *node.Env
	IsCluster bool
}

// NewSingle returns the Router for a single server or for Sentinel's master.
func NewSingle(env *node.Env, client *redis.Client) *Router {
	name := "redis at " + client.Options().Addr
	if redisconn.UsesSentinel(client.Options()) {
		name = "redis master by Sentinel"
	}
	return &Router{Topology: single{node.NewServer(env, name, redisconn.FromClient(client, env.Timeouts.Step), nil)}, Env: env}
}

// Uses reports whether srv, a server of the same Locker, belongs to r and not to another member of a quorum.
func (r *Router) Uses(srv *node.Server) bool { return r.IsCluster || r.Topology == single{srv} }

// Do sends c and reports the result to the server's Health. ctx and maxWait work as in
// [node.Server.Send]. If the server did not run the command, Do returns
// lock.ErrUnavailable or the cause of ctx.
//
// A failed drop continues in the background. Otherwise a claim would
// block retries for as long as records are kept.
func (r *Router) Do(ctx context.Context, maxWait time.Duration, c *node.Call) error {
	err := r.send(ctx, maxWait, c)
	if err != nil {
		c.Outcome = wire.Unsent
		c.Err = err
	} else {
		c.Server.Report(ctx, c)
		if c.Err == nil {
			return nil
		}
		err = wire.Unavailable(c.Err)
	}

	if c.Op == node.OpDropRecord && c.Server != nil && !c.RefusedPermanently() {
		c.Server.CleanUp(c.Key, node.StoreCleanupTime, c.Build)
	}
	return err
}

// renewalPause is the longest pause between the ordinary attempts of [Router.Renew].
const renewalPause = 100 * time.Millisecond

// Renew is like Do for a command that renews something, and must be safe to send twice. If the
// command gets no reply, Renew makes a patient attempt that waits until the given time, because the
// server may only be slow. Beside that attempt, it repeats Do. c.Build can run after Renew has returned.
//
// failed receives the error of each ordinary attempt, and reports whether Renew must continue.
func (r *Router) Renew(ctx context.Context, maxWait time.Duration, until time.Time, c *node.Call, failed func(error) bool) error {
	var patient <-chan *node.Call
	for {
		err := r.Do(ctx, maxWait, c)
		serverSilent := !c.Outcome.Replied() && c.Server != nil
		if !serverSilent || r.Env.Closed() || ctx.Err() != nil {
			return err
		}
		if proceed := failed(err); !proceed {
			return err
		}

		if patient == nil {
			queued, dequeue := context.WithCancel(ctx)
			defer dequeue()
			patient = c.Server.SendPatiently(queued, until, c)
		}

		select {
		case late := <-patient:
			if late.Outcome == wire.Done {
				*c = *late
				return nil
			}
		case <-time.After(base.Jitter(renewalPause)):
		case <-ctx.Done():
		}
		if ctx.Err() != nil || time.Now().After(until) {
			return err
		}
	}
}

func (r *Router) send(ctx context.Context, maxWait time.Duration, c *node.Call) error {
	srv, err := r.Locate(ctx, c.Key)
	if err != nil {
		return err
	}
	if err := srv.Send(ctx, maxWait, c); err != nil {
		return err
	}
	if r.IsCluster && c.Outcome == wire.Redirected {
		return r.followRedirects(ctx, maxWait, c)
	}
	return nil
}

// followRedirects repeats a redirected call. It waits for a migrating slot for a little less
// than Timeouts.Call, plus the lag.
func (r *Router) followRedirects(ctx context.Context, maxWait time.Duration, c *node.Call) error {
	timeout, cancel := lag.WithTimeout(context.Background(), r.Env.Timeouts.Call*7/8)
	defer cancel()
	for first := true; c.Outcome == wire.Redirected && timeout.Err() == nil; first = false {
		srv := r.Next(c.Key, c.Server, c.Err)
		if !first || srv == c.Server {
			if err := r.Env.Sleep(ctx, base.Jitter(RedirectPause), nil); err != nil {
				return err
			}
		}
		if err := srv.Send(ctx, maxWait, c); err != nil {
			return err
		}
	}
	return nil
}

type single struct{ *node.Server }

func (s single) Locate(context.Context, string) (*node.Server, error) { return s.Server, nil }
func (s single) Next(string, *node.Server, error) *node.Server        { return s.Server }
func (s single) Breaker(string) *node.Breaker                         { return s.Server.Breaker }

func (s single) Masters(context.Context) ([]*node.Server, error) {
	return []*node.Server{s.Server}, nil
}

func (c *cluster) Masters(ctx context.Context) (masters []*node.Server, err error) {
	ctx, cancel := lag.WithTimeout(ctx, refreshSteps*c.env.Timeouts.Step)
	defer cancel()
	var mu sync.Mutex
	err = c.slots.ForEachMaster(ctx, func(_ context.Context, client *redis.Client) error {
		srv, err := c.serverAt(client.Options().Addr)
		if err != nil {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		masters = append(masters, srv)
		return nil
	})
	return masters, err
}

// A Quorum is a set of independent masters, of which a majority decides.
type Quorum struct {
	Env      *node.Env
	Members  []*node.Server
	Routers  []*Router // one for each member
	Majority int
	Outage   *async.Flag // set while too many members are down for a majority
	Running  async.Group // calls to members, which can outlive their callers

	outageMu sync.Mutex
}

// NewQuorum returns a Quorum with one member per client.
func NewQuorum(env *node.Env, clients []*redis.Client) *Quorum {
	q := &Quorum{Env: env, Majority: len(clients)/2 + 1, Outage: async.NewFlag()}
	for _, client := range clients {
		name := redisconn.QuorumMemberName(client.Options().Addr, len(clients))
		srv := node.NewServer(env, name, redisconn.FromClient(client, env.Timeouts.Step), nil)
		srv.Breaker.OnOutageChange = q.updateOutage
		q.Members = append(q.Members, srv)
		q.Routers = append(q.Routers, &Router{Topology: single{srv}, Env: env})
	}
	return q
}

// Start starts all members.
func (q *Quorum) Start() {
	for _, srv := range q.Members {
		srv.Start()
	}
}

// Close waits for running calls and closes all members.
func (q *Quorum) Close() error {
	q.Running.Close()
	return node.CloseAll(q.Members)
}

// Blocks reports whether n members are enough to prevent a majority.
func (q *Quorum) Blocks(n int) bool { return n > len(q.Members)-q.Majority }

func (q *Quorum) updateOutage() {
	q.outageMu.Lock()
	defer q.outageMu.Unlock()
	down := 0
	for _, srv := range q.Members {
		if srv.Breaker.Outage.IsSet() {
			down++
		}
	}
	q.Outage.Set(q.Blocks(down))
}

// A Result is one member's finished call.
type Result struct {
	*node.Call
	Member  int
	Failure error // the error from [Router.Do]
}

// Broadcast concurrently sends newCall(member) to each member, and skips a member if
// its call is nil. n results arrive on the channel, and the caller may stop reading
// early. after, if not nil, runs when a call ends, even if nobody reads its result.
func (q *Quorum) Broadcast(ctx context.Context, maxWait time.Duration, newCall func(member int) *node.Call, after func(*node.Call)) (_ <-chan Result, n int) {
	results := make(chan Result, len(q.Members))
	for member, router := range q.Routers {
		c := newCall(member)
		if c == nil {
			continue
		}

		n++
		if !q.Running.Enter() {
			c.Outcome = wire.Unsent
			c.Err = wire.ErrClosed
			results <- Result{c, member, c.Err}
			continue
		}

		go func() {
			defer q.Running.Leave()
			err := router.Do(ctx, maxWait, c)
			if after != nil {
				after(c)
			}
			results <- Result{c, member, err}
		}()
	}
	return results, n
}
