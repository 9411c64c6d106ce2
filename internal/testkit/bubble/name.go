package bubble

import (
	"context"
	"net"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"
)

const (
	host = "redis.test"

	dialTimeout       = 5 * time.Second // the default of go-redis
	minAddressTimeout = 2 * time.Second // the least time that net.Dialer gives to one address
)

// A Name is a host name in DNS. Each of its addresses is a [Link] to one server. The methods are
// safe for concurrent use.
type Name struct {
	mu        sync.Mutex
	addresses []*Link
	delay     time.Duration
	failing   bool
}

// NewName returns a Name with the given addresses, of which there must be at least one.
func NewName(addresses ...*Link) *Name { return &Name{addresses: addresses} }

// MoveTo replaces the addresses. Open connections and running dials keep their address.
func (n *Name) MoveTo(addresses ...*Link) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.addresses = addresses
}

// Delay sets the time that later lookups need.
func (n *Name) Delay(d time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.delay = d
}

// Fail makes later lookups return a [net.DNSError]. Open connections still work.
func (n *Name) Fail() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.failing = true
}

// Options returns the options of a client that looks up n for each connection.
func (n *Name) Options() *redis.Options {
	return &redis.Options{Addr: host + ":6379", Dialer: n.Dial, PoolSize: poolSize, MaintNotificationsConfig: noMaintenance()}
}

// Dial looks up n, and tries one address after another. Like [net.Dialer], it divides the remaining
// time among the remaining addresses. It fits the Dialer option of go-redis.
func (n *Name) Dial(ctx context.Context, network, addr string) (conn net.Conn, err error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	deadline, _ := ctx.Deadline()

	addresses, err := n.lookUp(ctx)
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: network, Err: err}
	}

	for i, link := range addresses {
		share := time.Until(deadline) / time.Duration(len(addresses)-i)
		attempt, cancel := context.WithTimeout(ctx, max(share, minAddressTimeout))
		conn, err = link.Dial(attempt, network, addr)
		cancel()
		if err == nil {
			break
		}
	}
	return conn, err
}

func (n *Name) lookUp(ctx context.Context) ([]*Link, error) {
	n.mu.Lock()
	addresses := n.addresses
	delay := n.delay
	failing := n.failing
	n.mu.Unlock()

	if !sleep(ctx, delay) {
		return nil, &net.DNSError{Name: host, Err: "i/o timeout", IsTimeout: true}
	}
	if failing {
		return nil, &net.DNSError{Name: host, Err: "server misbehaving", IsTemporary: true}
	}
	return addresses, nil
}

// sleep reports whether d has passed before ctx is done.
func sleep(ctx context.Context, d time.Duration) bool {
	if d == 0 {
		return true
	}
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}
