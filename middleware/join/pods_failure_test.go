package join_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// ttl is the lease TTL in tests in which a pod or Redis fails.
const ttl = time.Second

// heartbeat is the interval at which the pods of a shared response then report to each other.
const heartbeat = ttl / 10

func TestHandlerIsCancelledWhenTheClientsOfAllPodsLeave(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	all := servePods(t, setup{}, server.Addr(), server.Addr())
	leader, follower, c := all.share(server)
	c.write("a")
	follower.reads("a")

	leader.disconnect()
	all[0].awaitViewers(1)
	c.write("b")
	follower.reads("b")

	follower.disconnect()
	c.do(func(_ http.ResponseWriter, r *http.Request) {
		all[0].await(r.Context().Done(), "the end of the handler's context")
	})
	c.end()
	all[0].awaitViewers(0)
	all[1].requireServes()
}

func TestDeadFollowerPodDoesNotKeepTheHandlerRunning(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		all, links := servePodsInBubble(t, setup{guard: []middleware.Option{middleware.WithTTL(ttl)}}, 2)
		leader, follower, c := all.shareInBubble()

		links[1].Silence()
		leader.disconnect()
		start := time.Now()
		c.do(func(_ http.ResponseWriter, r *http.Request) {
			all[0].await(r.Context().Done(), "the end of the handler's context")
		})
		assert.WithinRange(t, time.Now(), start.Add(ttl), start.Add(ttl+2*heartbeat))

		c.end()
		follower.disconnect()
	})
}

// If the response has started, the followers are aborted. Otherwise they share one new run of the
// handler.
func TestFollowersAbortOrRerunWhenTheLeaderPodDies(t *testing.T) {
	for _, begun := range []bool{false, true} {
		t.Run(fmt.Sprintf("begun=%v", begun), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				p := setup{guard: []middleware.Option{middleware.WithTTL(ttl), middleware.WithWait(ttl / 2)}}
				all, links := servePodsInBubble(t, p, 3)
				_, c := all[0].lead(all[0].get("leader"))
				followers := append(all[1].join(3), all[2].join(3)...)
				synctest.Wait()

				if begun {
					c.do(func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("Content-Type", "text/event-stream") })
					c.write("data: 1\n\n")
					for _, v := range followers {
						v.reads("data: 1\n\n")
					}
				}

				links[0].Silence()
				start := time.Now()
				if !begun {
					at, again := all[1:].next()
					assert.WithinRange(t, time.Now(), start.Add(ttl), start.Add(ttl+2*heartbeat))
					at.awaitViewers(4) // three local requests and the mirror for the other pod

					again.write("again")
					again.end()
					for _, v := range followers {
						assert.Equal(t, "again", v.whole())
						assert.Contains(t, []string{"queued", "joined"}, v.role())
					}
					require.NotSame(t, all[0], at)
					return
				}

				for _, v := range followers {
					text, err := v.rest()
					assert.Error(t, err)
					assert.WithinRange(t, time.Now(), start.Add(ttl), start.Add(ttl+2*heartbeat))
					assert.True(t, strings.HasPrefix(text, "event: error\ndata: {"), text)
					assert.True(t, strings.HasSuffix(text, "}\n\n"), text)
				}
			})
		})
	}
}

func TestPodsDoNotShareAPrivateResponse(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	all := servePods(t, setup{}, server.Addr(), server.Addr())
	leader, follower, c := all.share(server)

	c.do(func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("Set-Cookie", "a=b") })
	c.write("private")
	late := all[1].send(all[1].get("late"))
	all[1].awaitWaiters(2)

	c.end()
	assert.Equal(t, "private", leader.whole())

	for range 2 {
		at, c := all.next()
		assert.Same(t, all[1], at)
		c.write("own")
		c.end()
	}
	assert.Equal(t, []string{"own", "own"}, readAll([]*visitor{follower, late}))
}

func TestRemoteFollowerGetsTheOutcomeOfTheHandler(t *testing.T) {
	t.Parallel()

	tests := []struct {
		name   string
		end    func(all pods, c *call)
		status int
	}{
		{"panic", func(_ pods, c *call) {
			c.begin(func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) })
		}, 500},
		{"interrupted", func(all pods, c *call) {
			held, err := all[1].guard.Interrupt(all[1].t.Context(), "u")
			require.NoError(all[1].t, err)
			require.True(all[1].t, held)
			c.do(func(_ http.ResponseWriter, r *http.Request) {
				all[0].await(r.Context().Done(), "the interrupt")
				assert.ErrorIs(all[0].t, context.Cause(r.Context()), lock.ErrInterrupted)
			})
			c.end()
		}, 409},
		{"empty", func(_ pods, c *call) {
			c.do(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusNoContent) })
			c.end()
		}, 204},
	}

	// With this TTL, a renewal would deliver the interrupt too late for the test.
	long := setup{guard: []middleware.Option{middleware.WithTTL(time.Minute)}}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			server := redistest.Start(t)
			all := servePods(t, long, server.Addr(), server.Addr())
			leader, follower, c := all.share(server)

			tt.end(all, c)
			assert.Equal(t, tt.status, follower.head().StatusCode)
			if tt.status != 500 {
				assert.Equal(t, tt.status, leader.head().StatusCode)
			}
			all[0].awaitViewers(0)
			all[1].requireServes()
		})
	}
}

// A handler that outer middleware cancels can return normally, although its response is incomplete.
func TestRemoteFollowerIsAbortedWhenOuterMiddlewareCancels(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	stop := make(chan struct{})
	outer := func(h http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			ctx, cancel := context.WithCancelCause(r.Context())
			defer cancel(nil)
			if r.UserAgent() == "leader" {
				go func() { <-stop; cancel(errors.New("the server stops")) }()
			}
			h.ServeHTTP(w, r.WithContext(ctx))
		})
	}

	all := servePods(t, setup{outer: outer}, server.Addr(), server.Addr())
	_, c := all[0].lead(all[0].get("leader"))
	follower := all[1].join(1)[0]
	awaitMirrored(t, server, 1)

	c.write("a part")
	follower.reads("a part")

	close(stop)
	all[0].await(c.r.Context().Done(), "the end of the handler's context")
	c.end()
	follower.assertAborted()
}

func TestPodsDoNotJoinAStoppedHandler(t *testing.T) {
	t.Parallel()

	tests := []struct {
		name string
		stop func(all pods, leader, follower *visitor)
	}{
		{"all clients left", func(_ pods, leader, follower *visitor) { leader.disconnect(); follower.disconnect() }},
		{"interrupted", func(all pods, _, _ *visitor) {
			held, err := all[1].guard.Interrupt(all[1].t.Context(), "u")
			require.NoError(all[1].t, err)
			require.True(all[1].t, held)
		}},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			server := redistest.Start(t)
			all := servePods(t, setup{}, server.Addr(), server.Addr())
			leader, follower, c := all.share(server)
			c.write("one,")
			leader.reads("one,")
			follower.reads("one,")

			tt.stop(all, leader, follower)
			all[0].await(c.r.Context().Done(), "the end of the handler's context")
			all[1].awaitViewers(0) // the second pod has received the stop

			again := all[1].send(all[1].get("again"))
			all[1].awaitWaiters(1)
			c.end()

			_, fresh := all.next()
			fresh.write("anew")
			fresh.end()
			assert.Equal(t, "anew", again.whole())
		})
	}
}

// The 503 shows that the lock is unavailable. A 500 would mean that the handler failed.
func TestRemoteFollowerGets503WhenItsLockerCloses(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	all := servePods(t, setup{}, server.Addr(), server.Addr())
	leader, follower, c := all.share(server)
	require.NoError(t, all[1].locks.Locker.(*redislock.Locker).Close())
	assert.Equal(t, http.StatusServiceUnavailable, follower.head().StatusCode)
	c.write("whole")
	c.end()
	assert.Equal(t, "whole", leader.whole())
}

// Such a follower would skip the compressed blocks, and serve an answer with a gap.
func TestFollowerThatCannotReadBlocksIsRefused(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		leading := serve(t, setup{locker: sitetest.OpenLinkedLocks(t, store.NewLink())})

		link := store.NewLink()
		options := link.Options()
		options.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
			conn, err := link.Dial(ctx, network, addr)
			return withoutBlocks{conn}, err
		}
		client := redis.NewClient(options)
		defer client.Close()
		locks, err := redislock.New(client)
		require.NoError(t, err)
		defer locks.Close()
		following := serve(t, setup{locker: locks})

		leader, c := leading.lead(leading.get("leader"))
		follower := following.send(following.get("follower"))
		synctest.Wait()
		assert.Equal(t, 1, leading.sharer.Viewers())

		c.write("a")
		c.end()
		assert.Equal(t, "a", leader.whole())

		own := following.next()
		own.write("b")
		own.end()
		assert.Equal(t, "b", follower.whole())
	})
}

var followerName = regexp.MustCompile(`([A-Z2-7]{26})-z`)

// withoutBlocks changes the suffix with which a follower announces that it reads blocks.
type withoutBlocks struct{ net.Conn }

func (c withoutBlocks) Write(p []byte) (int, error) {
	return c.Conn.Write(followerName.ReplaceAll(p, []byte("$1-y")))
}
