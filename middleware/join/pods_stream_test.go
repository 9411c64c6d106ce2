package join_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync/atomic"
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
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func TestPodsGetHeaderAndTrailer(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	all := servePods(t, setup{}, server.Addr(), server.Addr())
	leader, follower, c := all.share(server)

	c.do(func(w http.ResponseWriter, _ *http.Request) {
		h := w.Header()
		h.Set("Content-Type", "application/octet-stream")
		h["X-Lines"] = []string{"a, b", "c"}
		h.Set("X-Latin1", "caf\xe9")
		h.Set("Trailer", "X-Sum")
		w.WriteHeader(http.StatusAccepted)
		_, _ = w.Write([]byte("a\x00\xff"))
		h.Set("X-Sum", "sum")
		h.Set(http.TrailerPrefix+"X-Late", "late")
	})
	c.end()

	for _, v := range []*visitor{leader, follower} {
		h := v.head()
		assert.Equal(t, http.StatusAccepted, h.StatusCode)
		assert.Equal(t, "a\x00\xff", v.whole())
		assert.Equal(t, []string{"a, b", "c"}, h.Header["X-Lines"])
		assert.Equal(t, "caf\xe9", h.Header.Get("X-Latin1"))
		assert.Equal(t, http.Header{"X-Sum": {"sum"}, "X-Late": {"late"}}, h.Trailer)
	}
}

func TestRemoteFollowerGetsEachTokenWhenItIsFlushed(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	all := servePods(t, setup{}, server.Addr(), server.Addr())
	leader, follower, c := all.share(server)

	for i := range 50 {
		token := fmt.Sprint("token ", i)
		c.write(token)
		leader.reads(token)
		follower.reads(token)
	}

	c.end()
	assert.Equal(t, []string{"", ""}, readAll([]*visitor{leader, follower}))
}

// Large writes are split and then reassembled.
func TestPodsGetLargeWrites(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	all := servePods(t, setup{}, server.Addr(), server.Addr())
	leader, follower, c := all.share(server)
	text := bytes.Repeat([]byte("0123456789abcdef\n"), 50<<10/17)

	for range 8 {
		done := c.begin(func(w http.ResponseWriter, _ *http.Request) {
			_, _ = w.Write(text)
			_ = http.NewResponseController(w).Flush()
		})
		for _, v := range []*visitor{leader, follower} {
			got := make([]byte, len(text))
			_, err := io.ReadFull(v.head().Body, got)
			require.NoError(t, err)
			require.Equal(t, text, got)
		}
		all[0].await(done, "the handler's step")
	}

	c.end()
	assert.Equal(t, []string{"", ""}, readAll([]*visitor{leader, follower}))
}

func TestLatePodRunsTheHandlerAfterTheStartIsDiscarded(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	const kept = 16 << 10
	all := servePods(t, setup{sharer: []join.Option{join.WithKept(kept)}}, server.Addr(), server.Addr(), server.Addr())
	leader, follower, c := all.share(server)

	c.write("begun ")
	for _, v := range []*visitor{leader, follower} {
		v.reads("begun ") // a follower that falls behind before its first byte would run the handler itself
		go func() { _, _ = v.rest() }()
	}
	for range 8 {
		c.write(strings.Repeat("x", kept/2))
	}

	late := all[2].send(all[2].get("late"))
	all[2].awaitWaiters(1)
	c.end()

	at, own := all.next()
	assert.Same(t, all[2], at)
	own.write("own")
	own.end()
	assert.Equal(t, "own", late.whole())
}

func TestPodThatFallsBehindAbortsItsFollowers(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	proxy := redistest.NewProxy(t, server.Addr())
	const kept = 16 << 10
	all := servePods(t, setup{sharer: []join.Option{join.WithKept(kept)}}, server.Addr(), proxy.Addr())
	leader, follower, c := all.share(server)
	c.write("begun ")
	follower.reads("begun ")

	proxy.Hold(true)
	go func() { _, _ = leader.rest() }()
	for range 8 {
		// Wait for each write to reach Redis, because writes that are sent together are kept together.
		before := server.Commands("xadd")["xadd"]
		c.write(strings.Repeat("x", kept/2))
		require.Eventually(t, func() bool { return server.Commands("xadd")["xadd"] > before }, patience, time.Millisecond)
	}

	proxy.Hold(false)
	c.end()
	follower.assertAborted()
	all[1].requireServes()
}

// Redis rejects further parts of the response. When the clients of all pods have left, the
// handler's writes must not wait for Redis.
func TestFullRedisDoesNotBlockAnAbandonedHandler(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	all := servePods(t, setup{guard: []middleware.Option{middleware.WithTTL(30 * time.Second)}}, server.Addr(), server.Addr())
	leader, follower, c := all.share(server)
	c.write("begun ")
	follower.reads("begun ")

	require.NoError(t, server.Client().ConfigSet(t.Context(), "maxmemory", "1").Err())
	written := c.begin(func(w http.ResponseWriter, _ *http.Request) {
		for range 100 {
			_, _ = io.WriteString(w, strings.Repeat("x", 64<<10))
		}
	})

	leader.disconnect()
	follower.disconnect()
	all[0].await(written, "the end of a write")
	c.end()
}

func TestPodsLoseNoTokenWhenRedisConnectionsAreCut(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	proxies := []*redistest.Proxy{redistest.NewProxy(t, server.Addr()), redistest.NewProxy(t, server.Addr())}
	all := servePods(t, setup{}, proxies[0].Addr(), proxies[1].Addr())
	leader, follower, c := all.share(server)

	for i := range 20 {
		if i%2 == 1 {
			proxies[i/2%2].CutAll()
		}
		token := fmt.Sprint("token ", i)
		c.write(token)
		follower.reads(token)
		leader.reads(token)
	}

	c.end()
	assert.Equal(t, []string{"", ""}, readAll([]*visitor{leader, follower}))
}

// Redis restarts without its data. The remote follower is aborted, and the text that it has
// received has no gap.
func TestRemoteFollowerIsAbortedWhenRedisLosesItsData(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t, "save ''")
	all := servePods(t, setup{guard: []middleware.Option{middleware.WithTTL(ttl)}}, server.Addr(), server.Addr())
	leader, follower, c := all.share(server)
	c.write("before ")
	follower.reads("before ")

	server.Kill()
	c.write("meanwhile ")
	leader.reads("before meanwhile ")

	server.Restart()
	c.do(func(w http.ResponseWriter, r *http.Request) {
		all[0].await(r.Context().Done(), "the loss of the lease")
	})
	c.write("after")
	c.end()

	text, err := follower.rest()
	assert.Error(t, err, "a clean end after %q", text)
	assert.True(t, strings.HasPrefix("meanwhile after", text), text)
	leader.assertAborted()
	all[1].requireServes()
}

// If entries of a stream are missing, followers get an error event and an aborted response.
// The error event must also pass through an outer compressor.
func TestMissingStreamEntriesAbortRemoteFollowers(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	all := servePods(t, setup{outer: sitetest.Gzip}, server.Addr(), server.Addr())
	_, c := all[0].lead(all[0].get("leader"))
	follower := all[1].send(all[1].get("follower"))
	awaitMirrored(t, server, 1)

	c.do(func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("Content-Type", "text/event-stream") })
	c.write("data: a\n\n")
	follower.reads("data: a\n\n")

	client := server.Client()
	for _, stream := range client.Keys(t.Context(), "reqlock:{u}:lock:*").Val() {
		if client.XLen(t.Context(), stream).Val() > 1 {
			add := &redis.XAddArgs{Stream: stream, ID: "1000-0", Values: []any{"", "bz"}}
			require.NoError(t, client.XAdd(t.Context(), add).Err())
		}
	}

	text, err := follower.rest()
	require.Error(t, err)
	assert.True(t, strings.HasPrefix(text, "event: error\ndata: {"), text)
	c.end()
}

// While its clients do not read, a process does not read the stream. That time must not count as
// silence of the leader's process.
func TestPausedClientDoesNotMakeTheLeaderPodLookDead(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	p := setup{start: smallBuffers, guard: []middleware.Option{middleware.WithTTL(ttl)}}
	all := servePods(t, p, server.Addr(), server.Addr())
	leader, c := all[0].lead(all[0].get("leader"))
	follower := all[1].sendBy(all[1].slowClient(), all[1].get("follower"))
	awaitMirrored(t, server, 1)

	go func() { _, _ = leader.rest() }()
	c.write("begun ")
	follower.reads("begun ")

	const blocks, block = 80, 8 << 10 // more than the socket buffers hold, and less than the Sharer keeps
	for range blocks {
		c.write(strings.Repeat("x", block))
	}

	paused := time.Now()
	require.Eventually(t, func() bool { return time.Since(paused) > 2*ttl }, 3*ttl, ttl/10)
	c.end()
	assert.Len(t, follower.whole(), blocks*block)
}

func TestLateDuplicatesJoinALongAnswer(t *testing.T) {
	t.Parallel()

	server := redistest.Start(t)
	all := servePods(t, setup{}, server.Addr(), server.Addr(), server.Addr())
	leader, stalled, c := all.share(server)

	var parts []string
	for chunks := range slices.Chunk(sitetest.ChatChunks(30_001)[:30_000], 100) { // No request joins after the last chunk.
		part := sitetest.Events(chunks)
		c.write(part)
		leader.reads(part)
		parts = append(parts, part)
	}

	followers := []*visitor{stalled, all[0].send(all[0].get("late")), all[2].send(all[2].get("late"))}
	for _, v := range followers {
		require.Equal(t, "joined", v.head().Header.Get(middleware.RoleHeader))
	}

	c.end()
	for _, v := range followers {
		for _, part := range parts {
			v.reads(part)
		}
		assert.Empty(t, v.whole())
	}

	for _, stream := range server.Keys("*:lock:*") {
		assert.Less(t, server.Client().MemoryUsage(t.Context(), stream, 0).Val(), int64(2<<20))
	}
}

// The response compresses, so the leader's process still has its start.
func TestLatePodJoinsAfterRedisHasDiscardedTheStart(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		all, _ := servePodsInBubble(t, setup{guard: []middleware.Option{middleware.WithTTL(ttl)}}, 3)
		leader, follower, c := all.shareInBubble()

		const parts = 5
		part := strings.Repeat("x", join.DefaultKept/(parts-1))
		for range parts {
			c.write(part)
			leader.reads(part)
			follower.reads(part)
		}
		time.Sleep(2 * ttl) // Redis keeps the excess for one TTL.

		late := all[2].send(all[2].get("late"))
		synctest.Wait()
		c.end()
		require.Equal(t, "joined", late.role())
		assert.Equal(t, parts*len(part), len(late.whole()))
	})
}

// documentedRights returns the ACL rights that the package comment of redislock lists.
func documentedRights(t *testing.T) []any {
	doc, err := os.ReadFile("../redislock/doc.go")
	require.NoError(t, err)
	_, rights, found := strings.Cut(string(doc), "ACL SETUSER reqlock on '>secret' ")
	require.True(t, found)
	rights, _, _ = strings.Cut(rights, "//\n")
	var all []any
	for right := range strings.FieldsSeq(strings.NewReplacer("//", " ", "'", "", "\\", "").Replace(rights)) {
		all = append(all, right)
	}
	return all
}

// The documented rights are sufficient. Without the rights for streams, each process runs the
// handler for its own requests.
func TestPodsWithRestrictedACLRights(t *testing.T) {
	t.Parallel()

	for _, streams := range []bool{true, false} {
		server := redistest.Start(t)
		rights := append([]any{"ACL", "SETUSER", "reqlock", "on", ">secret"}, documentedRights(t)...)
		if !streams {
			rights = append(rights, "-xadd", "-xread")
		}
		require.NoError(t, server.Client().Do(t.Context(), rights...).Err())

		var all pods
		var reports atomic.Int32
		for range 2 {
			o := &redis.Options{Addr: server.Addr(), Username: "reqlock", Password: "secret"}
			locks := openLocks(t, o, redislock.WithObserver(func(_ context.Context, e lock.Event) {
				if d, ok := e.(lock.Degraded); ok {
					reports.Add(1)
					assert.ErrorContains(t, d.Err, "allow XADD, XREAD and PUBLISH")
				}
			}))
			all = append(all, serve(t, setup{locker: locks}))
		}

		leader, c := all[0].lead(all[0].get("leader"))
		other := all[1].send(all[1].get("other"))
		if streams {
			awaitMirrored(t, server, 1)
			require.Zero(t, reports.Load())
			c.write("shared")
			c.end()
			assert.Equal(t, []string{"shared", "shared"}, readAll([]*visitor{leader, other}))
			continue
		}

		all[1].awaitWaiters(1)
		assert.NotZero(t, reports.Load())
		c.write("one")
		c.end()

		_, c = all.next()
		c.write("another")
		c.end()
		assert.Equal(t, []string{"one", "another"}, readAll([]*visitor{leader, other}))
	}
}
