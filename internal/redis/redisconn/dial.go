package redisconn

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"syscall"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
)

// await runs an application callback and returns when ctx is done at the latest,
// even if the callback ignores ctx. A panic becomes an error. If the callback
// succeeds too late, discard receives its result.
func await[T any](ctx context.Context, name string, callback func() (T, error), discard func(T)) (T, error) {
	var value, zero T
	done := make(chan error)
	go func() {
		var err error
		defer func() {
			if p := recover(); p != nil {
				err = fmt.Errorf("%s panicked: %v", name, p)
			}
			select {
			case done <- err:
			case <-ctx.Done():
				if err == nil {
					discard(value)
				}
			}
		}()
		value, err = callback()
	}()

	select {
	case err := <-done:
		return value, err
	case <-ctx.Done():
		return zero, fmt.Errorf("%s did not return: %w", name, context.Cause(ctx))
	}
}

// boundDialer limits dials to o.DialTimeout and adds the connections to conns.
// An application's dialer can ignore the context.
//
// boundDialer also cancels dials when lifetime ends. go-redis does not do that when a client is
// closed, and a late dial would reconnect a closed failover client to Sentinel.
func boundDialer(lifetime context.Context, o *redis.Options, conns *Connections, p *pool) {
	appDialer := o.Dialer
	// The limit is far above the pool size, so that abandoned dials do not block new ones.
	running := make(chan struct{}, 16*o.PoolSize+maxLateDials)

	o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
		if lifetime.Err() != nil {
			return failedConn{redis.ErrClosed}, nil
		}
		if ctx.Err() != nil {
			return failedConn{context.Cause(ctx)}, nil
		}

		limits := withRoomForLag(o)
		dial := appDialer
		if dial == nil {
			dial = redis.NewDialer(limits)
		}

		// If the process lags, the timeout of ctx grows. A dialer cannot follow that, because it
		// copies its deadline to the socket. So dialCtx has the longest possible timeout, and
		// conns.late decides whether to abort the dial if ctx ends first.
		dialCtx, abort := context.WithTimeout(context.WithoutCancel(ctx), limits.DialTimeout)
		ctx, cancel := lag.WithTimeout(ctx, o.DialTimeout)
		defer cancel()
		defer context.AfterFunc(lifetime, cancel)()

		select {
		case running <- struct{}{}:
		case <-ctx.Done():
			abort()
			return failedConn{context.Cause(ctx)}, nil
		}
		conn, err := conns.late.connect(ctx, func() (net.Conn, error) {
			defer func() { <-running }()
			return dial(dialCtx, network, addr)
		}, abort)

		if deadline, _ := dialCtx.Deadline(); err != nil && time.Now().After(deadline) {
			err = lag.ErrOverloaded // without lag, ctx would have ended long ago
		}
		if conns.sentinel && errors.Is(err, redis.ErrClosed) {
			err = fmt.Errorf("%w: a failover client must stay open until the Locker is closed", err)
		}
		conns.noteDial(err)
		if err != nil {
			return failedConn{conns.checkDialError(err)}, nil
		}
		return conns.add(conn, p), nil
	}
}

// withRoomForLag returns the options for go-redis, whose own limit of a dial must not end the dial first.
func withRoomForLag(o *redis.Options) *redis.Options {
	extended := *o
	extended.DialTimeout += lag.MaxExtension
	return &extended
}

func closeConn(conn net.Conn) { _ = conn.Close() }

// A DialError means that no connection was opened, so the command was not sent.
// It has no Unwrap method, because go-redis unwraps errors from a handshake.
type DialError struct{ Err error }

func (e DialError) Error() string { return e.Err.Error() }

// Is reports whether target is [lag.ErrOverloaded], and overload has ended the dial.
func (e DialError) Is(target error) bool {
	return target == lag.ErrOverloaded && errors.Is(e.Err, target)
}

// IsLocalDialError reports whether a dial has failed because of DNS, or because the process has no
// free file descriptor. Such an error says nothing about the server or the open connections.
func IsLocalDialError(err error) bool {
	dial, ok := errors.AsType[DialError](err)
	return ok && (base.Is[*net.DNSError](dial.Err) || errors.Is(dial.Err, syscall.EMFILE))
}

// A failedConn postpones a dial error until the first read or write. If the dial
// itself failed, go-redis would log a line for every request of an outage. After
// PoolSize failures it would also stop dialling for up to a second, which is longer
// than some leases have left.
type failedConn struct{ err error }

func (c failedConn) Read([]byte) (int, error)         { return 0, DialError{c.err} }
func (c failedConn) Write([]byte) (int, error)        { return 0, DialError{c.err} }
func (c failedConn) Close() error                     { return nil }
func (c failedConn) LocalAddr() net.Addr              { return nil }
func (c failedConn) RemoteAddr() net.Addr             { return nil }
func (c failedConn) SetDeadline(time.Time) error      { return nil }
func (c failedConn) SetReadDeadline(time.Time) error  { return nil }
func (c failedConn) SetWriteDeadline(time.Time) error { return nil }

// SyscallConn makes go-redis on Unix discard an idle failedConn. go-redis pools the result of a dial
// whose caller has left, so the error would otherwise fail a command long after the outage.
func (c failedConn) SyscallConn() (syscall.RawConn, error) { return nil, DialError{c.err} }

// IsClosed reports whether err means that an open connection was closed or reset.
func IsClosed(err error) bool {
	netErr, isNetErr := errors.AsType[net.Error](err)
	broken := errors.Is(err, io.EOF) || (isNetErr && !netErr.Timeout())
	return broken && !base.Is[DialError](err)
}
