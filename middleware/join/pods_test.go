package join_test

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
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

// pods are sites that share one Redis, like the processes of a service.
type pods []*site

// servePods starts one site for each Redis address.
func servePods(t *testing.T, p setup, addrs ...string) (all pods) {
	for _, addr := range addrs {
		p.locker = openLocks(t, &redis.Options{Addr: addr})
		all = append(all, serve(t, p))
	}
	return all
}

// servePodsInBubble starts n sites on one Redis, and returns their links to it.
func servePodsInBubble(t *testing.T, p setup, n int) (all pods, links []*bubble.Link) {
	store := bubble.NewStore(t, bubble.Single)
	for range n {
		link := store.NewLink()
		p.locker = sitetest.OpenLinkedLocks(t, link)
		all, links = append(all, serve(t, p)), append(links, link)
	}
	return all, links
}

// shareInBubble is like share for the result of servePodsInBubble.
func (all pods) shareInBubble() (leader, follower *visitor, c *call) {
	leader, c = all[0].lead(all[0].get("leader"))
	follower = all[1].join(1)[0]
	synctest.Wait()
	return leader, follower, c
}

func openLocks(t testing.TB, o *redis.Options, opts ...redislock.Option) *redislock.Locker {
	client := redis.NewClient(o)
	t.Cleanup(func() { _ = client.Close() })
	locks, err := redislock.New(client, opts...)
	require.NoError(t, err)
	t.Cleanup(func() { _ = locks.Close() })
	return locks
}

// share starts a leader on the first pod and a follower on the second pod, and waits until the
// follower has joined.
func (all pods) share(server *redistest.Server) (leader, follower *visitor, c *call) {
	all[0].t.Helper()
	leader, c = all[0].lead(all[0].get("leader"))
	follower = all[1].join(1)[0]
	awaitMirrored(all[0].t, server, 1)
	all[0].awaitViewers(2)
	return leader, follower, c
}

// next waits until the handler of any pod is called.
func (all pods) next() (*site, *call) {
	all[0].t.Helper()
	deadline := time.After(patience)
	for {
		for _, s := range all {
			select {
			case c := <-s.calls:
				return s, c
			case <-deadline:
				require.FailNow(s.t, "no handler was called")
			case <-time.After(time.Millisecond):
			}
		}
	}
}

// awaitMirrored waits until the run of user u has started and has accepted the given number of
// other processes as followers.
func awaitMirrored(t *testing.T, server *redistest.Server, processes int) {
	t.Helper()
	require.Eventually(t, func() bool {
		replies, started := 0, false
		for _, stream := range server.Client().Keys(t.Context(), "reqlock:{u}:lock:*").Val() {
			for _, m := range server.Client().XRange(t.Context(), stream, "-", "+").Val() {
				frame := m.Values[""].(string)
				started = started || frame == "s"
				if strings.HasPrefix(frame, "h") {
					replies++
				}
			}
		}
		return started && replies == processes
	}, patience, time.Millisecond)
}

func TestPodsShareOneResponse(t *testing.T) {
	t.Parallel()

	for _, streams := range []bool{false, true} {
		t.Run(fmt.Sprintf("streams=%v", streams), func(t *testing.T) {
			server := redistest.Start(t)
			all := servePods(t, setup{}, server.Addr(), server.Addr(), server.Addr())

			visitors := make([]*visitor, 200)
			for i := range visitors {
				visitors[i] = all[i%3].send(all[i%3].request(http.MethodPost, "/", "hello"))
			}
			_, c := all.next()

			for i, s := range all {
				viewers := len(visitors) / 3
				if i < len(visitors)%3 {
					viewers++
				}
				if s == c.s {
					viewers++ // the mirror for the other pods
				}
				s.awaitViewers(viewers)
			}
			awaitMirrored(t, server, 2)

			text := c.writeTokens(streams)
			c.end()
			requireShared(t, visitors, text)
		})
	}
}

// If the local response cannot be joined, a duplicate waits for the key as long as WithWait allows.
// It does not call Acquire in a loop.
func TestUnjoinableDuplicateWaitsWithoutPolling(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const wait = 500 * time.Millisecond
		all, _ := servePodsInBubble(t, setup{guard: []middleware.Option{middleware.WithWait(wait)}}, 1)
		s := all[0]
		first, c := s.lead(s.get("first"))
		c.do(func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("Set-Cookie", "a=b") })
		c.write("private")

		before, start := s.locks.acquires.Load(), time.Now()
		second := s.send(s.get("second"))
		assert.Equal(t, http.StatusTooManyRequests, second.head().StatusCode)
		assert.Equal(t, wait, time.Since(start))
		assert.Less(t, s.locks.acquires.Load()-before, int32(10))

		c.end()
		assert.Equal(t, "private", first.whole())
	})
}

func TestPodsJoinARequestThatInterruptedAnother(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	p := setup{guard: []middleware.Option{middleware.WithInterrupt(patience)}}
	all := servePods(t, p, server.Addr(), server.Addr())
	old, c := all[0].lead(all[0].request(http.MethodPost, "/", "old"))

	leader := all[0].send(all[0].request(http.MethodPost, "/", "new"))
	all[0].await(c.r.Context().Done(), "the end of the handler's context")
	c.end()
	assert.Equal(t, http.StatusConflict, old.head().StatusCode)

	own := all[0].next()
	follower := all[1].send(all[1].request(http.MethodPost, "/", "new"))
	awaitMirrored(t, server, 1)
	require.NoError(t, own.r.Context().Err())

	own.write("whole")
	own.end()
	assert.Equal(t, []string{"whole", "whole"}, readAll([]*visitor{leader, follower}))
	assert.Equal(t, "joined", follower.role())
}

// The interrupt arrives immediately, not with the next renewal.
func TestPodsInterruptAnUnsharedRequest(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	all := servePods(t, setup{guard: []middleware.Option{middleware.WithTTL(time.Hour)}}, server.Addr(), server.Addr())
	part := all[0].get("part")
	part.Header.Set("Range", "bytes=0-1")
	v, c := all[0].lead(part)

	held, err := all[1].guard.Interrupt(t.Context(), "u")
	require.NoError(t, err)
	require.True(t, held)
	all[0].await(c.r.Context().Done(), "the end of the handler's context")
	c.end()
	assert.Equal(t, http.StatusConflict, v.head().StatusCode)
}

// If two processes try to follow each other concurrently, one becomes the leader and the other
// becomes the follower.
func TestPodsThatFollowEachOtherDoNotDeadlock(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		all, links := servePodsInBubble(t, setup{}, 2)
		for _, link := range links {
			link.Delay(50*time.Millisecond, 50*time.Millisecond) // both pods send their request before either gets a reply
		}

		for _, s := range all {
			s.requireServes() // opens the pod's connections and inbox
		}

		// One pod holds the key and the other waits, both for the same work. Each pod will therefore
		// find an equal request in the other pod.
		o := lock.Options{Work: all[0].locks.work.Load().(string)}
		here, there := all[0].locks.Locker, all[1].locks.Locker
		holder, err := here.Acquire(t.Context(), "u", o)
		require.NoError(t, err)
		_, err = there.Acquire(t.Context(), "u", o)
		var same *lock.SameError
		require.ErrorAs(t, err, &same)

		o.Except, o.Wait = []string{same.Run}, time.Minute
		ctx, leave := context.WithCancel(t.Context())
		var waiter sync.WaitGroup
		defer waiter.Wait()
		defer leave()
		waiter.Go(func() { _, _ = there.Acquire(ctx, "u", o) })
		time.Sleep(time.Second)

		visitors := []*visitor{all[0].send(all[0].get("a")), all[1].send(all[1].get("b"))}
		require.Eventually(t, func() bool {
			waiting := all[0].locks.waiting.Load() + all[1].locks.waiting.Load()
			viewers := all[0].sharer.Viewers() + all[1].sharer.Viewers()
			return waiting == 1 && viewers == 3 // includes the mirror for the other pod
		}, 2*patience, time.Millisecond)

		leave()
		require.NoError(t, holder.Release(t.Context()))
		_, c := all.next()
		c.write("whole")
		c.end()
		assert.Equal(t, []string{"whole", "whole"}, readAll(visitors))

		for _, s := range all {
			s.awaitViewers(0)
		}
	})
}

// Each Sharer receives the messages for its own runs, including the message that a follower has
// left.
func TestPodsWithTwoSharersOnOneLocker(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	locks := openLocks(t, &redis.Options{Addr: server.Addr()})
	_ = serve(t, setup{locker: locks})
	second := serve(t, setup{locker: locks})
	leader, follower, c := append(pods{second}, servePods(t, setup{}, server.Addr())...).share(server)

	c.write("one,")
	leader.reads("one,")
	follower.reads("one,")

	leader.disconnect()
	follower.disconnect()
	second.await(c.r.Context().Done(), "the end of the handler's context")
	c.end()
}

// If the reply to a follow request is lost, the follower's process waits for the key instead. That
// process must not keep the leader's handler running.
func TestPodLeavesTheRunWhenTheFollowReplyIsLost(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	proxy := redistest.NewProxy(t, server.Addr())
	all := servePods(t, setup{}, server.Addr(), proxy.Addr())
	leader, c := all[0].lead(all[0].get("leader"))

	proxy.Lose("Silence") // a field of the reply
	follower := all[1].send(all[1].get("follower"))
	all[1].awaitWaiters(1)
	awaitMirrored(t, server, 1) // the leader's pod has accepted the follower
	all[0].awaitViewers(1)

	leader.disconnect()
	all[0].await(c.r.Context().Done(), "the end of the handler's context")
	c.end()

	at, own := all.next()
	assert.Same(t, all[1], at)
	own.write("own")
	own.end()
	assert.Equal(t, "own", follower.whole())
}

// Equal requests in different processes wait behind a third request, and then share one response.
func TestPodsJoinAWaitingLeader(t *testing.T) {
	t.Parallel()

	addr := redistest.Start(t).Addr()
	all := servePods(t, setup{}, addr, addr, addr)
	a := all[0].send(all[0].request(http.MethodPost, "/", "A"))
	_, first := all.next()

	b := all[1].send(all[1].request(http.MethodPost, "/", "B"))
	all[1].awaitWaiters(1)
	c := all[2].send(all[2].request(http.MethodPost, "/", "B"))
	all[1].awaitViewers(2)

	first.write("a")
	first.end()
	at, second := all.next()
	require.Same(t, all[1], at)
	second.write("b")
	second.end()
	assert.Equal(t, []string{"a", "b", "b"}, readAll([]*visitor{a, b, c}))
	assert.Equal(t, []string{"leader", "queued", "joined"}, []string{a.role(), b.role(), c.role()})
}

// respondTo makes the next handler call write text, and checks that v receives the text.
func (all pods) respondTo(v *visitor, text string) {
	all[0].t.Helper()
	_, c := all.next()
	c.write(text)
	c.end()
	assert.Equal(all[0].t, text, v.whole())
}

func TestRemoteFollowerKeepsTheQueuePositionWhenTheLeaderLeaves(t *testing.T) {
	t.Parallel()

	addr := redistest.Start(t).Addr()
	all := servePods(t, setup{}, addr, addr, addr)
	_, first := all[0].lead(all[0].request(http.MethodPost, "/", "A"))

	b := all[1].send(all[1].request(http.MethodPost, "/", "B"))
	all[1].awaitWaiters(1)
	c := all[2].send(all[2].request(http.MethodPost, "/", "B"))
	all[1].awaitViewers(2)
	d := all[2].send(all[2].request(http.MethodPost, "/", "D"))
	all[2].awaitWaiters(1)

	b.disconnect()
	all[1].awaitViewers(1)
	first.end()
	all.respondTo(c, "b")
	all.respondTo(d, "d")
}

// An impatientLocker ends every wait when its deadline context is cancelled.
type impatientLocker struct {
	lock.Locker
	deadline context.Context
}

func (l impatientLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	ctx, cancel := context.WithCancel(ctx)
	context.AfterFunc(l.deadline, cancel)
	lease, err := l.Locker.Acquire(ctx, key, o)
	if err != nil && l.deadline.Err() != nil {
		err = lock.ErrBusy
	}
	return lease, err
}

// When a waiting leader is rejected, its followers get the queue position of their own arrival.
func TestFollowerOfARejectedLeaderQueuesByArrivalTime(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		all, _ := servePodsInBubble(t, setup{}, 3)
		deadline, endWait := context.WithCancel(t.Context())
		all[2].locks.Locker = impatientLocker{all[2].locks.Locker, deadline}

		_, first := all[0].lead(all[0].request(http.MethodPost, "/", "A"))
		b := all[2].send(all[2].request(http.MethodPost, "/", "B"))
		synctest.Wait()
		c := all[1].send(all[1].request(http.MethodPost, "/", "B"))
		all[2].awaitViewers(2)
		time.Sleep(time.Millisecond)
		d := all[0].send(all[0].request(http.MethodPost, "/", "D"))
		all[0].awaitWaiters(1)

		endWait()
		assert.Equal(t, http.StatusTooManyRequests, b.head().StatusCode)
		all[1].awaitWaiters(1) // instead of b
		synctest.Wait()

		first.end()
		all.respondTo(c, "b")
		all.respondTo(d, "d")
	})
}
