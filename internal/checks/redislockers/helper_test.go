package redislockers_test

import (
	"context"
	"io"
	"testing"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/logging"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

func TestMain(m *testing.M) {
	logging.Disable() // go-redis logs each failed dial
	m.Run()
}

var kinds = []string{"redislock", "redsynclock"}

// forEachKind runs test in a bubble for each Locker.
func forEachKind(t *testing.T, test func(t *testing.T, kind string)) {
	for _, kind := range kinds {
		t.Run(kind, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) { test(t, kind) })
		})
	}
}

// A pod is the Locker of one process.
type pod struct {
	locks  lock.Locker
	events guardtest.Events
}

// startPod opens a Locker on one client, or on a quorum of several.
func startPod(t *testing.T, kind string, clients ...redis.UniversalClient) *pod {
	p := new(pod)
	var err error
	switch single := len(clients) == 1; {
	case kind == "redislock" && single:
		p.locks, err = redislock.New(clients[0], redislock.WithObserver(p.events.Observe))
	case kind == "redislock":
		p.locks, err = redislock.NewQuorum(clients, redislock.WithObserver(p.events.Observe))
	case single:
		p.locks, err = redsynclock.New(clients[0], redsynclock.WithObserver(p.events.Observe))
	default:
		p.locks, err = redsynclock.NewQuorum(clients, redsynclock.WithObserver(p.events.Observe))
	}
	require.NoError(t, err)
	t.Cleanup(func() { _ = p.locks.(io.Closer).Close() })
	return p
}

// hold takes a free key until the test ends.
func (p *pod) hold(t *testing.T, key string) {
	lease, err := p.locks.Acquire(t.Context(), key, lock.Options{})
	require.NoError(t, err)
	t.Cleanup(func() { _ = lease.Release(context.Background()) })
}

// try runs an empty job, without a wait.
func (p *pod) try(ctx context.Context, key string) error {
	return lock.Do(ctx, p.locks, key, lock.Options{}, func(context.Context) error { return nil })
}

// A hook gets the arguments of each command. Either function can be nil.
type hook struct{ before, after argsFunc }

type argsFunc func(ctx context.Context, args []any)

func (f argsFunc) apply(ctx context.Context, cmds ...redis.Cmder) {
	if f == nil {
		return
	}
	for _, cmd := range cmds {
		f(ctx, cmd.Args())
	}
}

func (h hook) addTo(client redis.UniversalClient) redis.UniversalClient {
	client.AddHook(h)
	return client
}

func (hook) DialHook(next redis.DialHook) redis.DialHook { return next }

func (h hook) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, cmd redis.Cmder) error {
		h.before.apply(ctx, cmd)
		defer h.after.apply(ctx, cmd)
		return next(ctx, cmd)
	}
}

func (h hook) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return func(ctx context.Context, cmds []redis.Cmder) error {
		h.before.apply(ctx, cmds...)
		defer h.after.apply(ctx, cmds...)
		return next(ctx, cmds)
	}
}
