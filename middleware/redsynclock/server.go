package redsynclock

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/lockcore"
)

// A server adds a timeout and a circuit breaker to a go-redis client.
type server struct {
	name    string
	client  redis.UniversalClient
	timeout time.Duration
	health  *lockcore.Health
}

func newServer(client redis.UniversalClient, c config) *server {
	srv := &server{name: "Redis", client: client, timeout: c.timeout}
	if addr := address(client); addr != "" {
		srv.name += " at " + addr
	}
	srv.health = lockcore.NewHealth(srv.name, c.observer, c.timeout, srv.probe)
	return srv
}

// address returns "" for a client that has no fixed server.
func address(client redis.UniversalClient) string {
	const sentinel = "FailoverClient" // the placeholder address that go-redis uses
	if c, ok := client.(*redis.Client); ok && c.Options().Addr != sentinel {
		return c.Options().Addr
	}
	return ""
}

// probe returns an error if the server does not reply. It never fails for a
// Cluster, because the other shards can still work.
func (srv *server) probe(ctx context.Context) error {
	if cluster, ok := srv.client.(*redis.ClusterClient); ok {
		cluster.ReloadState(ctx) // otherwise go-redis can miss a failover for a minute
		return nil
	}
	_, err := withTimeout(ctx, srv.timeout, func(ctx context.Context) (string, error) { return srv.client.Ping(ctx).Result() })
	if _, replied := errors.AsType[redis.Error](err); err == nil || replied {
		return nil
	}
	return fmt.Errorf("%s: %w", srv.name, err)
}

// call runs command unless the circuit breaker is open.
func call[T any](ctx context.Context, srv *server, command func(context.Context) (T, error)) (reply T, err error) {
	if err := errors.Join(srv.health.Err(), ctx.Err()); err != nil {
		return reply, err
	}
	reply, err = withTimeout(ctx, srv.timeout, command)
	switch {
	case err == nil:
		srv.health.Succeeded(ctx)
	case errors.Is(err, context.Canceled), redis.HasErrorPrefix(err, "NOSCRIPT"): // not an outage
	default:
		err = fmt.Errorf("%s: %w", srv.name, err)
		srv.health.Failed(ctx, err)
	}
	return reply, err
}

// withTimeout runs command on another goroutine, because a default go-redis
// client ignores the context while it waits for a reply. An abandoned command
// ends with the client's ReadTimeout.
func withTimeout[T any](ctx context.Context, timeout time.Duration, command func(context.Context) (T, error)) (T, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var (
		reply T
		err   error
		done  = make(chan struct{})
	)
	go func() {
		defer close(done)
		reply, err = command(ctx)
	}()
	select {
	case <-done:
		return reply, err
	case <-ctx.Done():
		var zero T
		return zero, fmt.Errorf("no connection or no reply: %w", ctx.Err())
	}
}
