package mutex

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock/internal/async"
	"github.com/reqlock/reqlock/middleware/redislock/internal/inbox"
	"github.com/reqlock/reqlock/middleware/redislock/internal/node"
	"github.com/reqlock/reqlock/middleware/redislock/internal/renew"
	"github.com/reqlock/reqlock/middleware/redislock/internal/route"
	"github.com/reqlock/reqlock/middleware/redislock/internal/wire"
)

// A quorumBackend holds a lock on a majority of independent masters, as in Redlock
// (https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/).
//
// Redlock has no fences, so an acquire has a second phase: a majority stores the
// highest fence from the first phase. The next holder's majority contains at least
// one of those members. A failed attempt is rolled back, and the call tries again
// after a message that the lock is free, or after a pause.
type quorumBackend struct {
	*route.Quorum
	extending []atomic.Int32 // running renewal round trips, by member
}

// memberState describes one token on the members of a quorum.
type memberState struct {
	inFlight atomic.Int32  // commands without a reply that could still give the token the lock
	missing  []atomic.Bool // by member: the last renewal found that the token lacks the lock
}

func (q *quorumBackend) release(ctx context.Context, ls *lease, maxWait time.Duration) error {
	valid := time.Now().Before(ls.Until)
	token, tombstone := ls.token, ls.tombstoneIfNeeded()
	build := func(*node.Call) wire.Command { return ls.keys.leaveCommand(quorumLeaveScript, &token, tombstone) }
	vs := q.poll(ctx, maxWait, ballot{
		call:   func(int) *node.Call { return &node.Call{Op: node.OpRelease, Key: ls.keys.lock, Build: build} },
		parse:  parseReleaseVote,
		enough: q.decided,
		after:  abandonOnFailure(ls, token),
	})
	switch {
	case vs.count(yes) >= q.Majority:
		return nil
	case !q.Blocks(vs.count(no)): // the silent members may have had the lock
		return q.unavailable(vs)
	case valid && vs.count(func(v *vote) bool { return v.status == renew.Taken }) > 0:
		return lock.ErrStolen
	default:
		return lock.ErrExpired
	}
}

func abandonOnFailure(ls *lease, token string) func(*node.Call) {
	return func(c *node.Call) {
		if c.Err != nil {
			ls.abandonOn(c.Server, quorumLeaveScript, token, ls.tombstone())
		}
	}
}

func (q *quorumBackend) abandon(ls *lease, tombstone time.Duration) {
	for _, srv := range q.Members {
		ls.abandonOn(srv, quorumLeaveScript, ls.token, tombstone)
	}
}

// interrupt waits for all members, because a late command would hit the next holder.
func (q *quorumBackend) interrupt(ctx context.Context, keys *keyNames) (bool, error) {
	vs := q.poll(ctx, q.Env.Timeouts.Call, ballot{
		call:   func(int) *node.Call { return keys.interruptCall(q.Env) },
		parse:  parseStatusVote,
		enough: func(votes) bool { return false },
	})
	if !q.decided(vs) {
		return false, q.unavailable(vs)
	}
	return vs.count(yes) >= q.Majority, nil
}

func (q *quorumBackend) locate(*lease) *node.Server                        { return nil }
func (q *quorumBackend) addressInbox(context.Context, *lease) *inbox.Inbox { return nil }

func (q *quorumBackend) subscribe(ctx context.Context, _ *lease) error {
	return openInboxes(ctx, q.Env, subscribeWait, q.Members...)
}

func (q *quorumBackend) unregister(ls *lease) {
	for _, srv := range q.Members {
		srv.Inbox.Unregister(ls.token)
	}
}

func (q *quorumBackend) outage(_ *lease, newCall bool) <-chan struct{} {
	down := 0
	for _, srv := range q.Members {
		if open := srv.Breaker.Open.Done(); newCall && async.IsClosed(open) {
			if down++; q.Blocks(down) {
				return open
			}
		}
	}
	return q.Outage.Done()
}

// watched skips as many of the longest silent members as the quorum can lose.
func (q *quorumBackend) watched(*lease) *node.Server {
	members := slices.Clone(q.Members)
	slices.SortFunc(members, func(a, b *node.Server) int { return a.NextSilenceCheck().Compare(b.NextSilenceCheck()) })
	return members[len(members)-q.Majority]
}
