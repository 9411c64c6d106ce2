package redsynclock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/internal/redis/redisconn"
)

// A server is a single Redis server, a Sentinel group or a Cluster. It adds a
// circuit breaker to a transport.
type server struct {
	name      string
	client    redis.UniversalClient // the application's client
	transport transport
	health    *lockcore.Health
	outage    *outage
	names     names
	timeout   time.Duration
	inQuorum  bool

	failedWrite atomic.Pointer[string] // the Redis key of the latest SET, if that SET failed
}

func newServer(client redis.UniversalClient, c config, w *warnings) *server {
	w.checkClient(client)
	srv := &server{name: "Redis", client: client, transport: newTransport(client, c.timeout, w), names: names{c.prefix}, timeout: c.timeout}
	if addr := address(client); addr != "" {
		srv.name += " at " + addr
	}
	srv.outage = &outage{server: srv.name, observer: c.observer}
	srv.health = lockcore.NewHealth(srv.name, srv.outage.observe, c.timeout, srv.probe)
	return srv
}

func (srv *server) close() {
	srv.health.Close()
	srv.transport.close()
}

// address returns "" for a client that has no fixed server.
func address(client redis.UniversalClient) string {
	if c, ok := client.(*redis.Client); ok && !redisconn.UsesSentinel(c.Options()) {
		return c.Options().Addr
	}
	return ""
}

// probe opens the circuit breaker only if no command can succeed. A full server
// still renews and releases locks, and a Cluster has other shards.
func (srv *server) probe(ctx context.Context) error {
	if c, ok := srv.transport.(*cluster); !ok || !c.hasSlotMap.Load() {
		if err := srv.transport.send(ctx, "", []redis.Cmder{redis.NewCmd(ctx, "ping")}); ignoreForbidden(err) != nil {
			return fmt.Errorf("%s: %w", srv.name, err)
		}
	}
	if failed := srv.failedWrite.Load(); failed != nil {
		name := srv.names.probe(*failed)
		if srv.transport.send(ctx, name, []redis.Cmder{redis.NewCmd(ctx, "set", name, "", "xx")}) != nil {
			return lockcore.ErrPartialOutage
		}
	}
	return nil
}

// send calls the transport unless the circuit breaker is open.
func (srv *server) send(ctx context.Context, name string, cmds ...redis.Cmder) error {
	if err := cmp.Or(srv.health.Err(), ctx.Err()); err != nil {
		return err
	}
	if srv.inQuorum { // ctx includes a margin: see newLocker
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, srv.timeout)
		defer cancel()
	}
	writes := cmds[0].Name() == "set"
	err := srv.transport.send(ctx, name, cmds)
	switch {
	case err == nil, hasCode(err, "NOSCRIPT"):
		if writes {
			srv.failedWrite.Store(nil)
		}
		srv.health.Succeeded(ctx)
	case !errors.Is(err, context.Canceled):
		if writes {
			srv.failedWrite.Store(&name)
		}
		err = fmt.Errorf("%s: %w", srv.name, err)
		srv.health.Failed(ctx, err)
	}
	return err
}

// do sends one command, and returns a result that is safe to read after any error.
func (srv *server) do(ctx context.Context, name string, cmd *redis.Cmd) *redis.Cmd {
	if err := srv.send(ctx, name, cmd); err != nil {
		return redis.NewCmdResult(nil, err)
	}
	return cmd
}

// A mutexClient is the client behind redsync's go-redis pool. It passes the
// three commands that a Mutex sends through [server.send].
type mutexClient struct {
	redis.UniversalClient
	server *server
}

func (c mutexClient) SetNX(ctx context.Context, name string, token any, ttl time.Duration) *redis.BoolCmd {
	set := redis.NewBoolCmd(ctx, "set", name, token, "px", ttl.Milliseconds(), "nx")
	return redis.NewBoolResult(ctx.Value(attemptKey{}).(*attempt).send(ctx, c.server, name, set))
}

func (c mutexClient) EvalSha(ctx context.Context, hash string, keys []string, args ...any) *redis.Cmd {
	return c.server.do(ctx, keys[0], scriptCmd(ctx, "evalsha", hash, keys, args...))
}

func (c mutexClient) Eval(ctx context.Context, source string, keys []string, args ...any) *redis.Cmd {
	return c.server.do(ctx, keys[0], scriptCmd(ctx, "eval", source, keys, args...))
}

// scriptCmd builds an EVAL or EVALSHA command.
func scriptCmd(ctx context.Context, command, script string, keys []string, args ...any) *redis.Cmd {
	words := append(make([]any, 0, 3+len(keys)+len(args)), command, script, len(keys))
	for _, key := range keys {
		words = append(words, key)
	}
	cmd := redis.NewCmd(ctx, append(words, args...)...)
	cmd.SetFirstKeyPos(3)
	return cmd
}

// The set-up of a connection can outlast the request that started it. Otherwise a
// slow credentials provider or TLS handshake would never finish.
const (
	dialTimeout  = 2 * time.Second
	loginTimeout = 10 * time.Second
)

// A connection is the Locker's own connection to one Redis process. Its methods
// must not be called concurrently.
type connection struct {
	endpoint *redisconn.Endpoint
	client   *redis.Client
	hooks    func() []redis.Hook // hooks of the application's client
	warnings *warnings

	sender       redisconn.Sender // client with the application's hooks; nil while disconnected
	senderHooks  int              // number of hooks in sender
	connectErr   error            // the result of the latest attempt to connect
	failingSince time.Time        // the start of the first of the consecutive failed attempts
	nextAttempt  time.Time
}

// newConnection copies the options of app. It does not connect.
func newConnection(app *redis.Client, timeout time.Duration, w *warnings) *connection {
	endpoint := redisconn.FromClient(app, max(timeout, loginTimeout))
	// go-redis needs a spare connection while it renews streaming credentials.
	client := endpoint.NewClient(2, func(o *redis.Options) {
		o.DialTimeout, o.ReadTimeout, o.WriteTimeout = max(timeout, dialTimeout), timeout, timeout
		hideSockets(o)
	})
	return &connection{endpoint: endpoint, client: client, hooks: redisconn.HooksOf(app), warnings: w}
}

// hideSockets saves the system call with which go-redis checks a connection before
// each round trip. If the connection is closed, the batcher repeats its calls.
func hideSockets(o *redis.Options) {
	dial := o.Dialer
	o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
		conn, err := dial(ctx, network, addr)
		return struct{ net.Conn }{conn}, err
	}
}

// connect logs in if necessary. Shortly after a failure, it returns the same
// error without dialling.
func (c *connection) connect(ctx context.Context) error {
	if c.sender != nil || time.Now().Before(c.nextAttempt) {
		return c.connectErr
	}
	start := time.Now()
	ping, info := redis.NewCmd(ctx, "ping"), redis.NewInfoCmd(ctx, "info", "memory")
	_ = process(ctx, c.client, []redis.Cmder{ping, info}) // INFO is optional
	if c.connectErr = ignoreForbidden(ping.Err()); c.connectErr != nil {
		c.failingSince = cmp.Or(c.failingSince, start)
		c.nextAttempt = start.Add(lockcore.ProbeInterval(c.failingSince) / 2)
		return c.connectErr
	}
	c.sender, c.senderHooks, c.failingSince = c.client, 0, time.Time{}
	c.warnings.checkEviction(ctx, info.Item("Memory", "maxmemory_policy"))
	return nil
}

// process stores the results in cmds. It requires a successful connect.
func (c *connection) process(ctx context.Context, cmds []redis.Cmder) {
	if n := len(c.hooks()); n != c.senderHooks { // go-redis never removes a hook
		c.sender, c.senderHooks = c.endpoint.WithHooks(c.client), n
	}
	_ = process(ctx, c.sender, cmds)
}

func (c *connection) disconnect() {
	c.sender = nil
	c.endpoint.DropAll()
}

// needsNewConnection reports whether the connection is broken, has no valid
// login, or leads to a former master.
func needsNewConnection(err error) bool {
	return err != nil && (!base.Is[redis.Error](err) || redis.IsAuthError(err) || redis.IsReadOnlyError(err))
}

// A quorum is the servers of a Locker. [New] makes a quorum of one.
type quorum []*server

// blockedBy reports whether no majority is left without n of the servers.
func (q quorum) blockedBy(n int) bool { return len(q)-n <= len(q)/2 }

// err returns an error if the reachable servers are not a majority.
func (q quorum) err() error {
	var errs []error
	for _, srv := range q {
		if err := srv.health.Err(); err != nil {
			errs = append(errs, err)
		}
	}
	if q.blockedBy(len(errs)) {
		return errors.Join(errs...)
	}
	return nil
}

// callAll runs command on all servers concurrently. It fails unless a majority replies.
func callAll[T any](q quorum, command func(*server) (T, error)) ([]T, error) {
	if len(q) == 1 {
		reply, err := command(q[0])
		return []T{reply}, err
	}
	var (
		wg      sync.WaitGroup
		mu      sync.Mutex
		replies []T
		errs    []error
	)
	for _, srv := range q {
		wg.Go(func() {
			reply, err := command(srv)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				errs = append(errs, err)
			} else {
				replies = append(replies, reply)
			}
		})
	}
	wg.Wait()
	if q.blockedBy(len(errs)) {
		return nil, errors.Join(errs...)
	}
	return replies, nil
}

// votes counts the servers on which a redsync operation did not succeed.
type votes struct{ taken, expired, failed int }

// countVotes walks the error tree itself, because errors.As finds only the first match.
func countVotes(err error) (v votes) {
	var parts []error
	switch err := err.(type) {
	case interface{ Unwrap() []error }:
		parts = err.Unwrap()
	case interface{ WrappedErrors() []error }: // older versions of redsync use go-multierror
		parts = err.WrappedErrors()
	case *redsync.ErrTaken:
		v.taken = len(err.Nodes)
	case *redsync.ErrNodeTaken:
		v.taken = 1
	case *redsync.RedisError:
		v.failed = 1
	default:
		if errors.Is(err, redsync.ErrLockAlreadyExpired) {
			v.expired = 1
		}
	}
	for _, part := range parts {
		p := countVotes(part)
		v = votes{v.taken + p.taken, v.expired + p.expired, v.failed + p.failed}
	}
	return v
}
