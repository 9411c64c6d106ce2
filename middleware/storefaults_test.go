package middleware_test

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/resume"
	"github.com/reqlock/reqlock/middleware/slots"
)

// TestOverloadOrOutage checks that an idle pod keeps its leases on a slow store, and treats a silent store as
// an outage. The test of the same name in internal/e2e/stalls adds pauses, load, PostgreSQL and ZooKeeper.
func TestOverloadOrOutage(t *testing.T) {
	for _, locker := range []string{"redislock", "redsynclock"} {
		for _, topology := range bubble.Topologies {
			rows := map[string]func(*idlePod){"slow store": slowStore(0)}
			if testkit.Full || topology == bubble.Single {
				rows["slow store with new requests"] = slowStore(10)
			}
			switch topology {
			case bubble.Single:
				rows["silent store"] = silentServers(0)
			case bubble.Quorum:
				rows["silent majority"], rows["silent minority"] = silentServers(0, 1), silentMinority
			case bubble.Shards:
				rows["silent shard"], rows["silent shard with many requests"] = silentServers(0), busySilentShard
			}

			for name, row := range rows {
				t.Run(fmt.Sprint(locker, "/", topology, "/", name), func(t *testing.T) {
					bubble.Test(t, func(t *testing.T) { row(newIdlePod(t, locker, topology)) })
				})
			}
		}
	}
}

// An idlePod has a plain guard and each preset, all with a fallback and the default options.
type idlePod struct {
	t        *testing.T
	store    *bubble.Store
	link     *bubble.Link
	locker   string
	locks    lock.Locker
	guards   map[string]*middleware.Guard
	events   guardtest.Events
	requests sync.WaitGroup
	finish   chan struct{} // closed to end the handlers that hold
	sent     int           // number of requests so far
}

func newIdlePod(t *testing.T, locker string, topology bubble.Topology) *idlePod {
	p := &idlePod{t: t, store: bubble.NewStore(t, topology), locker: locker, finish: make(chan struct{})}
	p.link = p.store.NewLink()
	p.locks = p.open(p.link, topology == bubble.Quorum)
	streams := p.locks
	if topology == bubble.Quorum {
		streams = p.open(bubble.NewStore(t, bubble.Single).NewLink(), false)
	}

	must := func(g *middleware.Guard, err error) *middleware.Guard {
		require.NoError(t, err)
		return g
	}

	opts := []middleware.Option{middleware.WithFallback(memlock.New()), middleware.WithObserver(p.events.Observe)}
	verify := func(*http.Request, []byte) error { return nil }
	p.guards = map[string]*middleware.Guard{
		"plain":    must(middleware.NewGuard(p.locks, user, opts...)),
		"chat":     must(preset.Chat(p.locks, preset.ChatConfig{User: user, Session: user, Store: streams}, opts...)),
		"payments": must(preset.Payments(p.locks, preset.PaymentsConfig{User: user, Resource: user}, opts...)),
		"webhook":  must(preset.Webhook(p.locks, preset.WebhookConfig{Source: "shop", EventID: user, Verify: verify}, opts...)),
	}
	return p
}

func (p *idlePod) open(link *bubble.Link, quorum bool) (locks lock.Locker) {
	var err error
	switch {
	case p.locker == "redislock" && quorum:
		locks, err = redislock.NewQuorum(link.Clients(), redislock.WithObserver(p.events.Observe))
	case p.locker == "redislock":
		locks, err = redislock.New(link.Client(), redislock.WithObserver(p.events.Observe))
	case quorum:
		locks, err = redsynclock.NewQuorum(link.Clients(), redsynclock.WithObserver(p.events.Observe))
	default:
		locks, err = redsynclock.New(link.Client(), redsynclock.WithObserver(p.events.Observe))
	}
	require.NoError(p.t, err)
	p.t.Cleanup(func() { assert.NoError(p.t, locks.(io.Closer).Close()) })
	return locks
}

// shardOf returns the server that has the lock of key, or 0 if the store has no shards.
func (p *idlePod) shardOf(key string) int {
	switch {
	case p.store.Topology != bubble.Shards:
		return 0
	case p.locker == "redislock":
		return p.store.ShardOf("{" + key + "}")
	}
	return p.store.ShardOf("reqlock:mutex:" + key)
}

// send starts a request with a new key. check gets the status and the duration, and can be nil.
func (p *idlePod) send(guard *middleware.Guard, handler http.HandlerFunc, check func(status int, took time.Duration)) {
	p.sent++
	w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
	r.Header.Set("X-User-ID", fmt.Sprint(p.sent))
	r.Header.Set("Idempotency-Key", "k")
	p.requests.Go(func() {
		start := time.Now()
		httplock.Wrap(guard)(handler).ServeHTTP(w, r)
		if check != nil {
			check(w.Code, time.Since(start))
		}
	})
}

// hold starts a handler behind each guard. ended gets each handler's key and the cause of its cancellation.
func (p *idlePod) hold(ended func(key string, cause error)) {
	for _, guard := range p.guards {
		p.send(guard, func(w http.ResponseWriter, r *http.Request) {
			ctx := r.Context()
			select {
			case <-p.finish:
			case <-ctx.Done():
			}
			lease, _ := lock.From(ctx)
			ended(lease.Key(), context.Cause(ctx))
		}, nil)
	}

	time.Sleep(time.Second)
	require.Len(p.t, guardtest.Of[lock.Acquired](&p.events), p.sent)
}

func (p *idlePod) mustFinish(key string, cause error) { assert.NoError(p.t, cause, key) }

func (p *idlePod) finishHandlers() {
	close(p.finish)
	p.requests.Wait()
}

func respondOK(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusOK) }

func slowStore(requestsPerSecond int) func(*idlePod) {
	return func(p *idlePod) {
		p.hold(p.mustFinish)

		p.link.Delay(400*time.Millisecond, 400*time.Millisecond)
		const seconds = 12 // longer than the TTL
		end, names := time.Now().Add(seconds*time.Second), slices.Sorted(maps.Keys(p.guards))
		for i := range seconds * requestsPerSecond {
			p.send(p.guards[names[i%len(names)]], respondOK, nil) // A slow reply can count as silence.
			time.Sleep(time.Second / time.Duration(requestsPerSecond))
		}

		time.Sleep(time.Until(end))
		p.finishHandlers()
	}
}

func silentServers(servers ...int) func(*idlePod) {
	return func(p *idlePod) {
		p.hold(func(key string, cause error) {
			if p.shardOf(key) == 0 {
				assert.ErrorIs(p.t, cause, lock.ErrExpired, key)
			} else {
				p.mustFinish(key, cause)
			}
		})

		held := p.sent
		p.link.To(servers...).Silence()
		for range 4 {
			for name, guard := range p.guards {
				limit := time.Second
				if name != "plain" {
					limit += 3*time.Second + 5*time.Second // the presets use WithOutageWait
				}
				p.send(guard, respondOK, func(status int, took time.Duration) {
					assert.Equal(p.t, http.StatusOK, status, name)
					assert.Less(p.t, took, limit, name)
				})
			}
		}

		time.Sleep(lock.DefaultTTL)
		p.finishHandlers()
		for _, e := range guardtest.Of[lock.Acquired](&p.events)[held:] {
			assert.Equal(p.t, p.shardOf(e.Key) == 0, e.Fallback, "the fallback holds %s", e.Key)
		}
		assert.NotEmpty(p.t, guardtest.Of[lock.FallbackBegan](&p.events))
		assert.NotEmpty(p.t, guardtest.Of[lock.BackendFailed](&p.events))
	}
}

func silentMinority(p *idlePod) {
	p.hold(p.mustFinish)
	p.link.To(0).Silence()
	for range 3 {
		for name, guard := range p.guards {
			p.send(guard, respondOK, func(status int, _ time.Duration) { assert.Equal(p.t, http.StatusOK, status, name) })
		}
		time.Sleep(4 * time.Second)
	}
	p.finishHandlers()
	assert.Empty(p.t, guardtest.Of[lock.FallbackBegan](&p.events))
}

// The calls to a silent shard must not use up what the calls to other shards need.
func busySilentShard(p *idlePod) {
	var keys [2][]string // on the silent shard, and on the others
	for i := 0; len(keys[0]) < 200; i++ {
		side := min(p.shardOf(fmt.Sprint(i)), 1)
		keys[side] = append(keys[side], fmt.Sprint(i))
	}

	try := func(key string) error {
		lease, err := p.locks.Acquire(p.t.Context(), key, lock.Options{})
		if err != nil {
			return err
		}
		return lease.Release(p.t.Context())
	}
	require.NoError(p.t, try(keys[0][0]))

	p.link.To(0).Silence()
	require.ErrorIs(p.t, try(keys[0][0]), lock.ErrUnavailable)

	for _, key := range keys[0] {
		p.requests.Go(func() { assert.ErrorIs(p.t, try(key), lock.ErrUnavailable) })
	}
	synctest.Wait()
	start := time.Now()
	assert.NoError(p.t, try(keys[1][0]))
	assert.Zero(p.t, time.Since(start))
	p.requests.Wait()

	p.link.Resume()
	time.Sleep(time.Second)
	assert.NoError(p.t, try(keys[0][0]))
}

func TestSlotsReservationsAndLogsOutlastASlowStore(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		p := newIdlePod(t, "redislock", bubble.Single)
		store, oneAtATime := p.locks.(*redislock.Locker), []quota.Limit{quota.Concurrent(1)}
		pool, err := slots.New(store, slots.Config{Name: "model", Size: 1})
		require.NoError(t, err)
		subject, limits := keyfuncs.Const("user"), func(*http.Request) []quota.Limit { return oneAtATime }
		guard, err := middleware.NewGuard(store, user, middleware.WithSlots(pool, user),
			middleware.WithResume(resume.New(store), user), middleware.WithQuota(quota.New(store, subject, limits)))
		require.NoError(t, err)

		p.send(guard, func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Content-Type", "text/event-stream")
			_, _ = io.WriteString(w, "data: first\n\n")
			<-p.finish
			assert.NoError(t, context.Cause(r.Context()))
		}, nil)
		defer p.finishHandlers()
		time.Sleep(time.Second)

		p.link.Delay(400*time.Millisecond, 400*time.Millisecond)
		time.Sleep(2 * lock.DefaultTTL)
		assert.Contains(t, strings.Join(p.store.Servers[0].Keys(), " "), ":running", "the stream can be resumed")

		peer := p.open(p.store.NewLink(), false).(*redislock.Locker)
		_, err = quota.New(peer, subject, limits).Reserve(t.Context(), "user", oneAtATime, 0)
		assert.ErrorIs(t, err, quota.ErrExceeded, "the reservation still counts")
	})
}
