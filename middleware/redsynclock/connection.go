package redsynclock

import (
	"context"
	"net"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/redis/redisconn"
)

// A connection can outlast the caller that waits for it. Otherwise a slow credentials provider,
// TLS handshake or server would cause one new connection after another.
const (
	dialTimeout  = 2 * time.Second
	replyTimeout = 10 * time.Second // the limit of a round trip, and of each step of a login
)

// A connector opens the Locker's own connections to one Redis process.
type connector struct {
	endpoint *redisconn.Endpoint
	hooks    func() []redis.Hook // the hooks of the application's client
	timeout  time.Duration
	warnings *warnings
}

// newConnector copies the options of app.
func newConnector(app *redis.Client, timeout time.Duration, w *warnings) *connector {
	endpoint := redisconn.FromClient(app, max(timeout, replyTimeout))
	endpoint.UseOnePool() // Each connection has its own client, but can serve any call.
	return &connector{endpoint, redisconn.HooksOf(app), timeout, w}
}

// connect returns a connection that has logged in.
func (cr *connector) connect(ctx context.Context) (*connection, error) {
	// go-redis needs a spare connection while it renews streaming credentials.
	client := cr.endpoint.NewClient(2, func(o *redis.Options) {
		o.DialTimeout = max(cr.timeout, dialTimeout)
		o.Dialer = hideSocket(o.Dialer)
	})
	conn := &connection{connector: cr, client: client, sender: client}

	ping := redis.NewCmd(ctx, "ping")
	info := redis.NewInfoCmd(ctx, "info", "memory")
	_ = process(ctx, client, []redis.Cmder{ping, info}) // INFO is optional
	if err := ignoreForbidden(ping.Err()); err != nil {
		conn.close()
		return nil, err
	}
	cr.warnings.checkEviction(ctx, info.Item("Memory", "maxmemory_policy"))
	return conn, nil
}

// hideSocket saves the system call with which go-redis checks a connection before each round trip.
// If the connection is closed, the batcher repeats its calls.
func hideSocket(dial redis.DialHook) redis.DialHook {
	return func(ctx context.Context, network, addr string) (net.Conn, error) {
		conn, err := dial(ctx, network, addr)
		return struct{ net.Conn }{conn}, err
	}
}

// A connection makes one round trip after another. Its methods must not be called concurrently.
type connection struct {
	connector   *connector
	client      *redis.Client
	sender      redisconn.Sender // client with the application's hooks
	senderHooks int              // the number of hooks in sender
}

// process stores the results in cmds.
func (c *connection) process(ctx context.Context, cmds []redis.Cmder) {
	if n := len(c.connector.hooks()); n != c.senderHooks { // go-redis never removes a hook
		c.sender = c.connector.endpoint.WithHooks(c.client)
		c.senderHooks = n
	}
	_ = process(ctx, c.sender, cmds)
}

func (c *connection) close() { _ = c.connector.endpoint.CloseClient(c.client) }

// needsNewConnection reports whether the connection is broken, has no valid
// login, or leads to a former master.
func needsNewConnection(err error) bool {
	return err != nil && (!base.Is[redis.Error](err) || redis.IsAuthError(err) || redis.IsReadOnlyError(err))
}
