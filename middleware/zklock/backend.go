package zklock

import (
	"context"
	"errors"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-zookeeper/zk"
	"golang.org/x/sync/singleflight"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/internal/lockcore/listing"
	"github.com/reqlock/reqlock/middleware/lock"
)

// A backend implements [lockcore.SessionBackend].
type backend struct {
	session *session
	tree    tree
	fences  *fences
	claims  claims
	setUp   singleflight.Group // the running call of tree.create
	warned  atomic.Bool        // whether warnOfLargeSession has sent its warning

	abandoned    chan struct{} // the signal for removeAbandoned
	stopCleaners context.CancelFunc
	cleaners     sync.WaitGroup
}

var _ lockcore.SessionBackend = (*backend)(nil)

func newBackend(c config) *backend {
	ctx, cancel := context.WithCancel(context.Background())
	b := &backend{
		session:      newSession(c),
		tree:         tree{locks: c.root + "/locks", fences: c.root + "/fences", acl: c.acl},
		claims:       claims{byKey: make(map[string][]*claim)},
		abandoned:    make(chan struct{}, 1),
		stopCleaners: cancel,
	}
	b.fences = newFences(b.tree.fences)
	b.cleaners.Go(func() { b.removeAbandoned(ctx) })
	b.cleaners.Go(func() { b.removeEmptyQueues(ctx) })
	return b
}

func (b *backend) newClaim(c lockcore.Claim) *claim {
	return &claim{Claim: c, queue: b.tree.queuePath(c.Key), busy: make(semaphore, 1)}
}

// maxSessionPaths is the default of jute.maxbuffer. ZooKeeper ends a session with one transaction
// that lists the paths of its entries, and cannot read a larger one from its log (ZOOKEEPER-4306).
const maxSessionPaths = 1 << 20

func (b *backend) warnOfLargeSession(ctx context.Context) {
	if !b.warned.Swap(true) {
		base.Notify(ctx, b.session.config.observer, lock.Degraded{Err: errors.New(
			"zklock: the paths of this process's locks exceed 512 KiB; if its session ends with 1 MiB, ZooKeeper can fail and not restart: " +
				"use shorter keys or more processes, or start the servers with -Dzookeeper.closeSessionTxn.enabled=false")})
	}
}

func (b *backend) Err() error { return b.session.health.Err() }

// TTL is half of the session timeout, because a committed write does not prove
// that the leader has restarted the timeout. A follower reports its clients'
// activity every half tick, which is at most a quarter of the timeout. The
// activity in that report can be older by client.maxSilence, another quarter.
// After a longer silence the client reconnects, which restarts the timeout.
func (b *backend) TTL() time.Duration { return b.session.timeout() / 2 }

// Extend confirms the session, and then checks the entry. A server sends a watch
// event before any later reply, so a watch that has not fired proves that the
// entry exists. Concurrent renewals therefore need only one request in total.
func (b *backend) Extend(ctx context.Context, lc lockcore.Claim) error {
	if err := b.session.checkMajority(ctx); err != nil {
		return err
	}
	c := b.claims.find(lc.Key, lc.Token)
	// Another server can have shortened the session timeout.
	if c == nil || c.sessionID.Load() != b.session.client.Load().SessionID() || b.TTL() < lc.TTL {
		return lock.ErrExpired
	}
	return b.refresh(ctx, c)
}

// refresh reads and watches a holder's own entry, unless the entry is unchanged.
// Most leases are released before the first call.
func (b *backend) refresh(ctx context.Context, c *claim) error {
	if c.own.Load().pending() {
		return nil
	}
	return b.session.do(ctx, c.exclusively(func(_ context.Context, cl *client) error {
		data, w, err := cl.watches.read(cl.Conn, c.node)
		if errors.Is(err, zk.ErrNoNode) {
			return causeOfLoss(cl, c.queue)
		}
		if err == nil {
			c.interrupted.Store(string(data) == interruptMark)
			c.own.Store(w)
		}
		return err
	}))
}

func causeOfLoss(cl *client, queue string) error {
	if entries, _ := readQueue(cl, queue); len(entries) > 0 {
		return lock.ErrStolen
	}
	return lock.ErrExpired
}

func (b *backend) Holder(ctx context.Context, key string) (string, error) {
	var entries []entry
	err := b.session.do(ctx, func(_ context.Context, cl *client) (err error) {
		if _, err = cl.Sync(b.tree.locks); err == nil { // a follower can lag
			entries, err = readQueue(cl, b.tree.queuePath(key))
		}
		return err
	})
	if err != nil || len(entries) == 0 {
		return "", err
	}
	return entries[0].token, nil
}

func (b *backend) Interrupt(ctx context.Context, key, token string) error {
	return b.session.do(ctx, func(_ context.Context, cl *client) error {
		entries, err := readQueue(cl, b.tree.queuePath(key))
		if i := position(entries, token); i >= 0 {
			// Only the first mark succeeds, because each change wakes the next waiter.
			_, err = cl.Set(entries[i].path, []byte(interruptMark), 0)
		}
		return ignore(err, zk.ErrNoNode, zk.ErrBadVersion)
	})
}

func (b *backend) Interrupted(ctx context.Context, lc lockcore.Claim) (bool, error) {
	c := b.claims.find(lc.Key, lc.Token)
	if c == nil {
		return false, nil
	}
	err := b.refresh(ctx, c)
	return c.interrupted.Load(), err
}

var _ lock.Inspector = (*Locker)(nil)

// Inspect implements [lock.Inspector]. It reports no TTL, counts each other process
// as at most one waiter, and omits keys longer than 4,096 bytes.
func (l *Locker) Inspect(ctx context.Context, q lock.Query) (lock.Page, error) {
	return l.core.Inspector(l.backend).Inspect(ctx, q)
}

// InterruptLease implements [lock.Inspector].
func (l *Locker) InterruptLease(ctx context.Context, id string) (bool, error) {
	return l.core.Inspector(l.backend).InterruptLease(ctx, id)
}

// ForceRelease implements [lock.Inspector].
func (l *Locker) ForceRelease(ctx context.Context, id string) (bool, error) {
	return l.core.Inspector(l.backend).ForceRelease(ctx, id)
}

func (b *backend) queueNames(ctx context.Context) ([]string, error) {
	var names []string
	err := b.session.run(ctx, func(_ context.Context, cl *client) (err error) {
		if _, err = cl.Sync(b.tree.locks); err == nil { // a follower can lag
			names, _, err = cl.Children(b.tree.locks)
		}
		return ignore(err, zk.ErrNoNode)
	})
	if err != nil {
		return nil, err
	}
	return names, nil
}

func (b *backend) Keys(ctx context.Context, prefix string, found func(key string)) error {
	names, err := b.queueNames(ctx)
	if err != nil {
		return err
	}
	return forEach(ctx, names, func(name string) error {
		key, err := b.keyOf(ctx, name)
		if key != "" && strings.HasPrefix(key, prefix) {
			found(key)
		}
		return err
	})
}

// keyOf returns the key of a queue, or "" if it is unknown.
func (b *backend) keyOf(ctx context.Context, name string) (string, error) {
	if !strings.HasPrefix(name, digestMark) {
		key, _ := url.PathUnescape(name)
		return key, nil
	}
	var data []byte
	err := b.session.run(ctx, func(_ context.Context, cl *client) (err error) {
		data, _, err = cl.Get(b.tree.locks + "/" + name)
		return ignore(err, zk.ErrNoNode)
	})
	if err != nil {
		return "", err
	}
	_, key := decodeGrant(data)
	return key, nil
}

func (b *backend) Holders(ctx context.Context, keys []string) (map[string]listing.Holder, error) {
	var mu sync.Mutex
	holders := make(map[string]listing.Holder)
	err := forEach(ctx, keys, func(key string) error {
		if key == "" { // from an invalid lease ID
			return nil
		}

		var h listing.Holder
		err := b.session.run(ctx, func(_ context.Context, cl *client) (err error) {
			h, err = b.readHolder(cl, key)
			return err
		})

		if err == nil && h.Token != "" {
			mu.Lock()
			defer mu.Unlock()
			holders[key] = h
		}
		return err
	})
	return holders, err
}

// readHolder returns the first entry in the queue of key as a Holder, or the zero Holder if the
// queue is empty.
func (b *backend) readHolder(cl *client, key string) (listing.Holder, error) {
	queue := b.tree.queuePath(key)
	entries, err := readQueue(cl, queue)
	if len(entries) == 0 {
		return listing.Holder{}, err
	}
	data, stat, err := cl.Get(queue)
	if err != nil {
		return listing.Holder{}, ignore(err, zk.ErrNoNode)
	}
	granted := time.UnixMilli(stat.Mtime + 1) // the server rounds down
	h := listing.Holder{Token: entries[0].token, Age: max(time.Since(granted), 0)}
	h.Fence, _ = decodeGrant(data)
	for _, e := range entries[1:] {
		if b.claims.find(key, e.token) == nil { // the core counts the local waiters
			h.Waiters++
		}
	}
	return h, nil
}
