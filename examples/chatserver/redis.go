package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"time"

	"github.com/alicebob/miniredis/v2"
	"github.com/redis/go-redis/v9"
)

const (
	pingTimeout  = 2 * time.Second
	pingInterval = 100 * time.Millisecond
)

// openRedis returns a client for -redis, or for an embedded server without that flag.
func openRedis(ctx context.Context, c config) (client *redis.Client, closeAll func(), err error) {
	if c.redis == nil {
		m, err := startEmbedded()
		if err != nil {
			return nil, nil, err
		}
		client = redis.NewClient(&redis.Options{Addr: m.Addr()})
		return client, func() { _ = client.Close(); m.Close() }, nil
	}
	if err := awaitRedis(ctx, c); err != nil {
		return nil, nil, fmt.Errorf("cannot use Redis at %s: %w", c.redis.Addr, err)
	}
	client = redis.NewClient(c.redis)
	return client, func() { _ = client.Close() }, nil
}

// awaitRedis waits until Redis responds. A Locker that was created earlier would
// treat the start of Redis as a restart, and grant no locks during the grace
// period. A server with a fallback can serve without Redis, so it does not wait.
func awaitRedis(ctx context.Context, c config) error {
	deadline := time.Now().Add(c.redisWait)
	for first := true; ; first = false {
		switch err := ping(ctx, *c.redis); {
		case err == nil || !temporary(err):
			return err
		case c.fallback != fallbackNone:
			slog.Warn("cannot use Redis yet", "addr", c.redis.Addr, "err", err, "fallback", c.fallback)
			return nil
		case time.Now().After(deadline):
			return err
		case first:
			slog.Info("waiting for Redis", "addr", c.redis.Addr, "err", err, "timeout", c.redisWait)
		}

		select {
		case <-time.After(pingInterval):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// temporary reports whether waiting can fix err. It cannot fix a wrong password.
func temporary(err error) bool {
	replied := errors.As(err, new(redis.Error))
	return !replied || redis.IsLoadingError(err) || strings.HasPrefix(err.Error(), "BUSY ")
}

// ping makes one attempt on a new connection.
func ping(ctx context.Context, o redis.Options) error {
	o.MaxRetries = -1
	o.DialerRetries = 1
	o.ContextTimeoutEnabled = true
	client := redis.NewClient(&o)
	defer client.Close()

	ctx, cancel := context.WithTimeout(ctx, pingTimeout)
	defer cancel()
	err := client.Ping(ctx).Err()
	if timeout, ok := errors.AsType[net.Error](err); ok && timeout.Timeout() {
		return fmt.Errorf("no reply within %v", pingTimeout)
	}
	return err
}

// startEmbedded starts a Redis server inside this process.
func startEmbedded() (*miniredis.Miniredis, error) {
	m := miniredis.NewMiniRedis()
	m.ClockTTL(true) // By default miniredis never expires keys.
	if err := m.Start(); err != nil {
		return nil, fmt.Errorf("cannot start the embedded Redis: %w", err)
	}
	return m, nil
}
