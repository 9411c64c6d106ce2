package redisconn

import (
	"context"
	"net"
	"sync/atomic"
	"time"
)

const (
	maxLateDials = 32              // limits the additional sockets of an Endpoint during an outage
	lateLifetime = 5 * time.Second // how long a late connection waits for a dial that needs it
	longOutage   = 5 * time.Second // a slow dial ends sooner, and a failover usually takes longer
)

// lateDials lets the dials of one Endpoint continue after their timeout. Slow DNS or a silent first
// address delays every dial, so no connection could otherwise be opened.
//
// A late connection can lead to a former master. It therefore only replaces a dial that has timed
// out too. It is closed when dials are quick again, or if its dial began during a long outage.
type lateDials struct {
	lifetime context.Context // ends the dials, and closes the late connections
	running  chan struct{}   // one value for each dial that may continue; nil if none may
	conns    chan net.Conn   // the late connections, each with a waiting sender

	latestDial  atomic.Int64 // start of the latest dial
	tryingSince atomic.Int64 // start of the first dial after the latest success or pause, or 0
	outageEnd   atomic.Int64 // end of the latest long outage, or 0
}

// connect returns the result of dial, or a late connection if ctx times out first. It calls abort
// when dial has returned or must end, which can be after connect has returned.
func (l *lateDials) connect(ctx context.Context, dial func() (net.Conn, error), abort func()) (net.Conn, error) {
	start := time.Now()
	l.noteStart()
	conn, err := l.await(ctx, dial, abort)
	if err == nil {
		l.noteSuccess()
	}

	timedOut := err != nil && ctx.Err() == context.DeadlineExceeded
	if timedOut {
		if late := l.take(); late != nil {
			return late, nil
		}
	}

	quick := ctx.Err() == nil && time.Since(start) < DefaultTimeout
	if quick {
		for late := l.take(); late != nil; late = l.take() {
			closeConn(late) // also makes room if a full server has refused the dial
		}
	}
	return conn, err
}

// await waits for dial until ctx is done. The dial then continues, unless too many are running.
func (l *lateDials) await(ctx context.Context, dial func() (net.Conn, error), abort func()) (net.Conn, error) {
	select {
	case l.running <- struct{}{}:
		start := now()
		return await(ctx, "dialer", func() (net.Conn, error) {
			defer func() { <-l.running }()
			defer abort()
			defer context.AfterFunc(l.lifetime, abort)()
			return dial()
		}, func(late net.Conn) { l.offer(late, start) })
	default:
		defer abort()
		return await(ctx, "dialer", dial, closeConn)
	}
}

// noteStart records that a dial begins. It forgets earlier failures after a pause, because a failed
// dial that nobody repeats does not start an outage.
func (l *lateDials) noteStart() {
	sinceLatest := time.Duration(now() - l.latestDial.Swap(now()))
	if paused := sinceLatest > longOutage && len(l.running) == 0; paused {
		l.tryingSince.Store(0)
	}
	l.tryingSince.CompareAndSwap(0, now())
}

// noteSuccess records that a dial has succeeded, in time or late.
func (l *lateDials) noteSuccess() {
	if since := l.tryingSince.Load(); since != 0 && time.Duration(now()-since) > longOutage {
		l.outageEnd.Store(now())
	}
	l.tryingSince.Store(0) // last, so that a concurrent call cannot miss the outage
}

// offer passes conn to take. It closes conn after lateLifetime, or immediately after a long outage.
func (l *lateDials) offer(conn net.Conn, dialStart int64) {
	l.noteSuccess()
	if nameMayHaveMoved := dialStart < l.outageEnd.Load(); nameMayHaveMoved {
		closeConn(conn)
		return
	}

	select {
	case l.conns <- conn:
	case <-time.After(lateLifetime):
		closeConn(conn)
	case <-l.lifetime.Done():
		closeConn(conn)
	}
}

// take returns a late connection, or nil if there is none.
func (l *lateDials) take() net.Conn {
	select {
	case conn := <-l.conns:
		return conn
	default:
		return nil
	}
}
