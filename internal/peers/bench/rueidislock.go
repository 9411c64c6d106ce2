package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"net"
	"time"

	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidislock"
)

type rueidisPeer struct{ locks rueidislock.Locker }

// openRueidislock follows the README of rueidislock for a single server: a majority of one, and
// NoLoopTracking if the server supports it. Without NoLoopTracking, each renewal can trigger the
// next one, thousands of times a second.
//
// TryNextAfter is longer than the default of 20 ms, because there is no next key to try. If an
// attempt takes longer, as on a busy machine, the caller is not notified that its own clean-up has
// freed the key. The caller then waits until its context is done.
//
// No option prevents an occasional missed wake-up. The goroutine that watches a failed attempt can
// remove the waiter's gate before the failure is counted. The tables show this as a failed call.
func openRueidislock(s setup) (locker, error) {
	locks, err := rueidislock.NewLocker(rueidislock.LockerOption{
		ClientOption: rueidis.ClientOption{
			InitAddress: []string{s.redis},
			DialCtxFn:   s.dialRueidis,
		},
		KeyValidity:    s.ttl,
		KeyMajority:    1,
		NoLoopTracking: s.noLoop,
		TryNextAfter:   time.Second,
	})
	return rueidisPeer{locks}, err
}

func (s setup) dialRueidis(ctx context.Context, addr string, d *net.Dialer, _ *tls.Config) (net.Conn, error) {
	return s.counter.wrap(d.DialContext(ctx, "tcp", addr))
}

// Lock passes rueidislock a context that follows ctx only during the wait. With ctx itself, the
// lock would end with ctx, and the deadline of ctx would limit the TTL.
func (l rueidisPeer) Lock(ctx context.Context, key string) (func() error, error) {
	outer, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, cancel)
	_, unlock, err := l.locks.WithContext(outer, key)
	if waited := stop(); err != nil {
		cancel()
		return nil, cmp.Or(ctx.Err(), err)
	} else if !waited {
		unlock()
		return nil, ctx.Err()
	}
	return func() error { unlock(); cancel(); return nil }, nil
}
