package redisconn

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/base"
)

// A Locker has several pools for each server. After a burst, the idle connections of some pools can
// use up the server's maxclients, and the other pools could then never connect. So when the server
// refuses a connection, all pools close their spare connections.

// A fullError means that the server has refused a connection because of maxclients.
type fullError struct{ symptom string }

func (e fullError) Error() string {
	return e.symptom + "; raise maxclients, or lower PoolSize in the options of the Redis client"
}

var errFull error = DialError{fullError{"max number of clients reached"}}

// IsServerFull reports whether err means that the server has refused a connection because of maxclients.
func IsServerFull(err error) bool {
	dial, ok := errors.AsType[DialError](err)
	return ok && base.Is[fullError](dial.Err)
}

// isRefusal reports whether the first bytes from a server announce that it is full.
func isRefusal(reply []byte) bool {
	return bytes.HasPrefix(reply, []byte("-ERR max number of clients"))
}

// checkDialError recognises a refusal over TLS, and returns the error to report. A full Redis closes
// the connection before the TLS handshake, without a message. A proxy without a server can do the same.
func (cs *Connections) checkDialError(err error) error {
	refused := closedDuringHandshake(err) || errorReplyDuringHandshake(err)
	if !refused || cs.sentinelsFailed(err) {
		return err
	}

	cs.makeRoom()
	return fullError{err.Error() + ": the server closed a new connection, which over TLS can mean max number of clients reached"}
}

// fullAfterResets is how long new connections must be reset before the server counts as full.
const fullAfterResets = time.Second

// noteReset handles a new connection of p that was closed before its first reply. A TLS tunnel, such as
// stunnel, passes on the refusal of a full server in that way. A failing proxy looks the same, but the
// pools then need their open connections. So spare connections are closed only if the resets last, and
// if they leave a pool without any connection.
func (cs *Connections) noteReset(p *pool) {
	if cs.isConnected(p) {
		return
	}

	at := now()
	cs.resetSince.CompareAndSwap(0, at)

	since := cs.resetSince.Load()
	if since != 0 && time.Duration(at-since) >= fullAfterResets {
		cs.makeRoom()
	}
}

// isConnected reports whether p has an open connection that the server has accepted.
func (cs *Connections) isConnected(p *pool) bool {
	for key := range cs.open.Range {
		conn := key.(*trackedConn)
		if conn.pool == p && conn.firstRoundTrip.Load() != 0 {
			return true
		}
	}
	return false
}

// noteAccepted ends a series of resets, unless p retains no connection. Such a pool sends probes. It
// can take the server's last free connection again and again, while another pool gets none.
func (cs *Connections) noteAccepted(p *pool) {
	if p.retention.Count > 0 {
		cs.resetSince.Store(0)
	}
}

// closedDuringHandshake reports whether the server has accepted a TCP connection and then closed it.
func closedDuringHandshake(err error) bool {
	if failed, ok := errors.AsType[*net.OpError](err); ok && failed.Op == "dial" {
		return false
	}
	return errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.EPIPE)
}

// errorReplyDuringHandshake reports whether the server has sent an error in the clear instead of its
// TLS handshake, as a full Dragonfly does. err has only the first five bytes of that reply.
func errorReplyDuringHandshake(err error) bool {
	record, ok := errors.AsType[tls.RecordHeaderError](err)
	return ok && string(record.RecordHeader[:]) == "-ERR "
}

// sentinelsFailed reports whether a dial has failed before it reached the master. go-redis then joins
// the errors of all sentinels. The open connections must stay, because no dial can replace them.
func (cs *Connections) sentinelsFailed(err error) bool {
	var joined interface{ Unwrap() []error }
	return cs.sentinel && errors.As(err, &joined)
}

// A Retention selects the idle connections that a client keeps when connections are scarce, as on a full server.
type Retention struct {
	Count      int           // number of most recently used connections that always stay
	UsedWithin time.Duration // time for which any other connection stays after a reply; at least minIdle

	// Suspect keeps connections that may be silent, as long as dials fail locally. That saves them in a
	// stall. If they are really silent, the next command times out.
	Suspect bool
}

// minIdle separates an idle connection from one that is between two reads or commands.
const minIdle = 100 * time.Millisecond

// A pool identifies connections that can replace each other. By default, each client has its own pool.
type pool struct{ retention Retention }

// UseOnePool declares that the connections of all clients of e can replace each other. It must be
// called before NewClient.
func (e *Endpoint) UseOnePool() { e.sharedPool = e.poolOfNewClient() }

func (e *Endpoint) poolOfNewClient() *pool {
	if e.sharedPool != nil {
		return e.sharedPool
	}
	return &pool{Retention{Count: 1}}
}

// Retain sets the Retention of a new client of e before its first use, and returns that client.
// By default, a client keeps one connection.
func (e *Endpoint) Retain(client *redis.Client, r Retention) *redis.Client {
	p, _ := e.clients.Load(client)
	p.(*pool).retention = r
	return client
}

// CloseSpare closes the idle connections that no [Retention] covers.
func (cs *Connections) CloseSpare() {
	pools := make(map[*pool][]lastUse)
	for key := range cs.open.Range {
		conn := key.(*trackedConn)
		if accepted := conn.firstRoundTrip.Load() != 0; accepted {
			pools[conn.pool] = append(pools[conn.pool], lastUse{conn, conn.idleTime()})
		}
	}

	for p, conns := range pools {
		slices.SortFunc(conns, func(a, b lastUse) int { return cmp.Compare(a.idle, b.idle) })
		kept := min(p.retention.Count, len(conns))
		for _, use := range conns[kept:] {
			if use.conn.idleTime() > max(p.retention.UsedWithin, minIdle) {
				use.conn.spare.Store(true)
				use.conn.abort()
			}
		}
	}
}

// A lastUse is a snapshot for sorting.
type lastUse struct {
	conn *trackedConn
	idle time.Duration
}

// idleTime returns 0 while the connection waits for a reply or a message.
func (c *trackedConn) idleTime() time.Duration {
	if c.sent.Load() != 0 || c.reading.Load() {
		return 0
	}
	return time.Duration(now() - c.received.Load())
}

// A Group holds the Endpoints of one Locker and its stores. The zero value is ready to use.
type Group struct {
	members sync.Map // the closeSpare function of each *Endpoint
}

// Join adds e to g until e is closed. closeSpare will run when the server of e refuses a connection
// of any member. Join must be called before the first dial.
func (e *Endpoint) Join(g *Group, closeSpare func()) {
	g.members.Store(e, closeSpare)
	context.AfterFunc(e.lifetime, func() { g.members.Delete(e) })
	e.makeRoom = func() { g.closeSpare(e.Options.Addr) }
}

func (g *Group) closeSpare(addr string) {
	for member, closeSpare := range g.members.Range {
		if member.(*Endpoint).Options.Addr == addr {
			closeSpare.(func())()
		}
	}
}

// A GroupSetting is embedded in the private configuration of a Locker that accepts [WithGroup].
type GroupSetting struct{ group *Group }

func (s *GroupSetting) setGroup(g *Group) { s.group = g }

// GroupOf returns the Group that [WithGroup] has set, or else a new one.
func GroupOf(s GroupSetting) *Group { return cmp.Or(s.group, new(Group)) }

// WithGroup returns an option of another package, which that package need not export.
// redsynclock uses it to share a Group with the redislock Locker behind its stores.
func WithGroup[Option ~func(Config) error, Config interface{ setGroup(*Group) }](g *Group) Option {
	return func(c Config) error {
		c.setGroup(g)
		return nil
	}
}
