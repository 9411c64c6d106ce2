package zklock

import (
	"context"
	"errors"
	"fmt"
	"net"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-zookeeper/zk"

	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/middleware/lock"
)

// An Option configures [New]. If an option is repeated, the last one applies,
// except for [WithAuth].
type Option func(*config) error

type config struct {
	servers        []string
	root           string
	sessionTimeout time.Duration
	timeout        time.Duration
	identities     []identity
	acl            []zk.ACL
	dial           func(ctx context.Context, network, addr string) (net.Conn, error)
	observer       lock.Observer
}

type identity struct {
	scheme      string
	credentials []byte
}

func newConfig(servers []string, opts []Option) (config, error) {
	c := config{
		servers:        zk.FormatServers(servers),
		root:           "/reqlock",
		sessionTimeout: lock.DefaultTTL,
		timeout:        lockcore.CallTimeout,
		dial:           new(net.Dialer).DialContext,
		observer:       lock.LogTo(nil),
	}
	var errs []error
	if len(servers) == 0 {
		errs = append(errs, errors.New("zklock: the list of servers is empty"))
	}
	for i, addr := range c.servers {
		if !isHostPort(addr) {
			errs = append(errs, fmt.Errorf("zklock: server %q: must be one host:port; set a path with WithRoot", servers[i]))
		}
	}
	for i, opt := range opts {
		if opt == nil {
			errs = append(errs, fmt.Errorf("zklock: option %d of %d is nil", i+1, len(opts)))
			continue
		}
		errs = append(errs, opt(&c))
	}
	if c.acl == nil {
		c.acl = zk.WorldACL(zk.PermAll)
		if len(c.identities) > 0 {
			c.acl = zk.AuthACL(zk.PermAll)
		}
	}
	return c, errors.Join(errs...)
}

func isHostPort(addr string) bool {
	host, port, err := net.SplitHostPort(addr)
	if err != nil || host == "" || strings.ContainsAny(host, ",/ ") {
		return false
	}
	number, err := strconv.ParseUint(port, 10, 16)
	return err == nil && number > 0
}

// WithRoot sets the node under which the Locker stores its data. The default is
// "/reqlock". The Locker creates the node and its parents. Do not store other
// data under it. Lockers with different roots do not exclude each other.
func WithRoot(root string) Option {
	return func(c *config) error {
		unprintable := strings.ContainsFunc(root, func(r rune) bool { return r < ' ' || r > '~' })
		if unprintable || root == "/" || !path.IsAbs(root) || path.Clean(root) != root {
			return fmt.Errorf("zklock: WithRoot(%q): must be a clean path in printable ASCII, such as /shop/reqlock", root)
		}
		c.root = root
		return nil
	}
}

// WithSessionTimeout sets how long the keys of a crashed process stay locked. The
// default is 10 seconds, and the minimum is one second. A lease ends if it cannot
// be renewed for half of this time. If the ensemble grants a different timeout,
// the Locker uses that timeout and reports [lock.Degraded].
func WithSessionTimeout(d time.Duration) Option {
	return func(c *config) error {
		if d < time.Second || d > lock.MaxTTL {
			return fmt.Errorf("zklock: WithSessionTimeout(%v): must be from 1s to %v", d, lock.MaxTTL)
		}
		c.sessionTimeout = d.Truncate(time.Millisecond)
		return nil
	}
}

// WithAuth adds an identity to every connection, for example the scheme "digest"
// with "user:password". Without [WithACL], only these identities can access the
// nodes that the Locker creates.
func WithAuth(scheme string, credentials []byte) Option {
	return func(c *config) error {
		if scheme == "" || len(credentials) == 0 {
			return errors.New("zklock: WithAuth: the scheme and the credentials must not be empty")
		}
		c.identities = append(c.identities, identity{scheme, slices.Clone(credentials)})
		return nil
	}
}

// WithACL sets the access rights of new nodes. Every process needs the rights to
// read, write, create and delete. The default gives all rights to the identities
// of [WithAuth], or to everyone if there are none.
func WithACL(acl []zk.ACL) Option {
	return func(c *config) error {
		if len(acl) == 0 {
			return errors.New("zklock: WithACL: the list is empty")
		}
		c.acl = slices.Clone(acl)
		return nil
	}
}

// WithDialer sets the function that opens connections. For TLS, pass the
// DialContext method of a [crypto/tls.Dialer]. The address contains the unresolved
// host name. The function must return when ctx is done.
func WithDialer(dial func(ctx context.Context, network, addr string) (net.Conn, error)) Option {
	return func(c *config) error {
		if dial == nil {
			return errors.New("zklock: WithDialer: the function is nil")
		}
		c.dial = dial
		return nil
	}
}

// WithTimeout sets how long one call waits for ZooKeeper before it returns
// [lock.ErrUnavailable]. The default is 750 ms. A longer timeout suits a distant
// ensemble or a busy machine, but the Locker then detects an outage later. It does
// not lengthen a lease: see [WithSessionTimeout].
func WithTimeout(d time.Duration) Option {
	return func(c *config) error {
		c.timeout = d
		return lockcore.CheckTimeout("zklock", d)
	}
}

// WithObserver sets the receiver of [lock.Lost], [lock.BackendFailed],
// [lock.BackendRecovered] and [lock.Degraded]. It replaces the default,
// lock.LogTo(nil).
func WithObserver(o lock.Observer) Option {
	return func(c *config) error {
		if o == nil {
			return errors.New("zklock: WithObserver: the observer is nil")
		}
		c.observer = o
		return nil
	}
}
