package redisconn

import (
	"context"
	"net"
	"time"
)

const (
	maxLateDials = 32              // limits the additional sockets of an Endpoint during an outage
	lateLifetime = 5 * time.Second // how long a late connection waits for a dial that needs it
)

// lateDials lets the dials of one Endpoint continue after their timeout. Slow DNS or a silent first
// address delays every dial, so no connection could otherwise be opened.
//
// A late connection can lead to a former master. It therefore only replaces a dial that has timed
// out too, and it is closed when dials are quick again.
type lateDials struct {
	lifetime context.Context // ends the dials, and closes the late connections
	running  chan struct{}   // one value for each dial that may continue; nil if none may
	conns    chan net.Conn   // the late connections, each with a waiting sender
}

// connect returns the result of dial, or a late connection if ctx times out first. It calls abort
// when dial has returned or must end, which can be after connect has returned.
func (l *lateDials) connect(ctx context.Context, dial func() (net.Conn, error), abort func()) (net.Conn, error) {
	start := time.Now()
	conn, err := l.await(ctx, dial, abort)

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
		return await(ctx, "dialer", func() (net.Conn, error) {
			defer func() { <-l.running }()
			defer abort()
			defer context.AfterFunc(l.lifetime, abort)()
			return dial()
		}, l.offer)
	default:
		defer abort()
		return await(ctx, "dialer", dial, closeConn)
	}
}

// offer passes conn to take, or closes conn after lateLifetime.
func (l *lateDials) offer(conn net.Conn) {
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
