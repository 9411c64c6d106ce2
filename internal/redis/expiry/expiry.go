// Package expiry turns Redis keyspace notifications into lock.Expired events.
//
// Every process receives every notification, and claim.lua selects the one that reports
// it. An elected listener would need fewer commands, but it would miss expiries after
// its own process is killed, which is when they matter.
package expiry

import (
	"context"
	"crypto/rand"
	_ "embed"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/middleware/lock"
)

const (
	retryInterval = time.Second      // pause before subscribing again
	shardInterval = 10 * time.Second // pause between searches for new servers
	pingInterval  = 5 * time.Second  // silence after which a connection is tested
	refusedPause  = time.Minute      // pause after Redis has refused a command
)

//go:embed claim.lua
var claimSource string

var claimScript = redis.NewScript(claimSource)

// Config describes the keys of a Locker.
type Config struct {
	Name        string                 // package of the Locker, for messages
	IsLock      func(name string) bool // whether a Redis key is a lock
	TallySuffix string                 // suffix that turns a lock's name into an unused name
	Observer    lock.Observer
}

// A Watcher has one subscription on each server of a client.
type Watcher struct {
	config  Config
	client  redis.UniversalClient
	servers sync.Map // set of the *redis.Client that are being watched

	warnOfAccess, warnOfSetting sync.Once

	cancel     context.CancelFunc
	goroutines sync.WaitGroup
}

// Watch starts a Watcher. It does not wait for Redis.
func Watch(client redis.UniversalClient, c Config) *Watcher {
	ctx, cancel := context.WithCancel(context.Background())
	w := &Watcher{config: c, client: client, cancel: cancel}
	w.goroutines.Go(func() {
		switch client := client.(type) {
		case server:
			w.watchServer(ctx, client)
		case sharded:
			w.watchShards(ctx, client)
		default:
			w.degraded(ctx, &w.warnOfAccess, fmt.Errorf("a client of type %T is not supported", client))
		}
	})
	return w
}

// Close stops the Watcher. It waits for a running command, which the client's timeouts
// bound. It does nothing if w is nil.
func (w *Watcher) Close() {
	if w != nil {
		w.cancel()
		w.goroutines.Wait()
	}
}

// A server is a *redis.Client, or a type that embeds one.
type server interface {
	Options() *redis.Options
	Subscribe(context.Context, ...string) *redis.PubSub
	ConfigGet(context.Context, string) *redis.MapStringStringCmd
}

// A sharded client is a Cluster or a Ring. Each of its servers announces only its own keys.
type sharded interface {
	ForEachShard(context.Context, func(context.Context, *redis.Client) error) error
}

// watchShards starts a watch on each server of client, and looks for new servers until ctx is done.
// It also subscribes to replicas, which are silent until they become masters.
func (w *Watcher) watchShards(ctx context.Context, client sharded) {
	for {
		// The Locker reports outages, so the error needs only another attempt.
		_ = client.ForEachShard(ctx, func(_ context.Context, srv *redis.Client) error {
			if _, known := w.servers.LoadOrStore(srv, nil); !known {
				w.goroutines.Go(func() {
					defer w.servers.Delete(srv)
					w.watchServer(ctx, srv)
				})
			}
			return nil
		})
		if !base.Sleep(ctx, shardInterval) {
			return
		}
	}
}

// watchServer keeps a subscription until ctx is cancelled or srv is closed.
func (w *Watcher) watchServer(ctx context.Context, srv server) {
	for {
		err := w.listen(ctx, srv)

		pause := retryInterval
		if redis.HasErrorPrefix(err, "NOPERM") || redis.HasErrorPrefix(err, "unknown command") {
			w.degraded(ctx, &w.warnOfAccess, err)
			pause = refusedPause
		}

		if errors.Is(err, redis.ErrClosed) {
			return
		}
		if !base.Sleep(ctx, pause) {
			return
		}
	}
}

// listen reports expired locks until the first error. The next subscription has a new identity,
// because claim.lua requires that a subscriber misses no notification.
func (w *Watcher) listen(ctx context.Context, srv server) error {
	sub := srv.Subscribe(ctx, fmt.Sprintf("__keyevent@%d__:expired", srv.Options().DB))
	defer sub.Close()
	defer context.AfterFunc(ctx, func() { _ = sub.Close() })() // cancellation alone does not end a read

	subscriber := rand.Text()
	subscribedAt := time.Now()
	for ctx.Err() == nil {
		reply, err := receive(ctx, sub)
		if err != nil {
			return err
		}

		if _, subscribed := reply.(*redis.Subscription); subscribed {
			w.goroutines.Go(func() { w.checkSetting(ctx, srv) }) // A slow reply must not delay the notifications.
		}

		expired, ok := reply.(*redis.Message)
		if !ok || !w.config.IsLock(expired.Payload) {
			continue
		}
		if err := w.report(ctx, expired.Payload, subscriber, time.Since(subscribedAt)); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// checkSetting warns if srv sends no notifications of expired keys, which is the default of Redis.
// Hosted services and ACLs often refuse CONFIG. The setting is then unknown, and can be correct.
func (w *Watcher) checkSetting(ctx context.Context, srv server) {
	const setting = "notify-keyspace-events"
	settings, err := srv.ConfigGet(ctx, setting).Result()
	flags, known := settings[setting]
	if err != nil || !known || notifiesOfExpiries(flags) {
		return
	}

	err = fmt.Errorf(`the server's %[1]s is %[2]q; set "%[1]s Ex" on every server, and keep any flags that it already has`, setting, flags)
	w.degraded(ctx, &w.warnOfSetting, err)
}

// notifiesOfExpiries reports whether flags enable the __keyevent channels (E), and either
// expiries (x) or all classes of events (A).
func notifiesOfExpiries(flags string) bool {
	return strings.Contains(flags, "E") && strings.ContainsAny(flags, "xA")
}

// receive returns the next reply of any kind. A silent connection can be idle or dead, so receive
// sends a PING after one pingInterval of silence, and fails after a second one.
func receive(ctx context.Context, sub *redis.PubSub) (any, error) {
	reply, err := sub.ReceiveTimeout(ctx, pingInterval)
	silent := errors.Is(err, os.ErrDeadlineExceeded)
	if !silent {
		return reply, err
	}

	if err := sub.Ping(ctx); err != nil {
		return nil, err
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return sub.ReceiveTimeout(ctx, pingInterval)
}

// report emits the event unless another subscriber has done so.
func (w *Watcher) report(ctx context.Context, name, subscriber string, age time.Duration) error {
	first, err := claimScript.Run(ctx, w.client, []string{name + w.config.TallySuffix}, subscriber, age.Milliseconds()).Bool()
	if first {
		base.Notify(ctx, w.config.Observer, lock.Expired{Name: name})
	}
	return err
}

func (w *Watcher) degraded(ctx context.Context, once *sync.Once, err error) {
	once.Do(func() {
		err = fmt.Errorf("%s: WithExpiryEvents: expired leases are not reported: %w", w.config.Name, err)
		base.Notify(ctx, w.config.Observer, lock.Degraded{Err: err})
	})
}
