package redislock_test

import (
	"cmp"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
)

// scripts calls the lock scripts directly, for the key "key".
type scripts struct {
	t                    *testing.T
	server               *redistest.Server
	acquireCmd, leaveCmd []any // each command without its ARGV
}

// learnScripts captures the scripts from the commands that a Locker sends.
func learnScripts(t *testing.T, server *redistest.Server) scripts {
	t.Helper()
	monitor := server.Monitor(t)
	release(t, acquire(t, open(t, server.Client()), "key", lock.Options{}))

	s := scripts{t: t, server: server}
	for _, c := range monitor.Stop().TopLevel().Named("eval") {
		keys, _ := strconv.Atoi(c.Args[2])
		var command []any // eval, script, number of keys, keys
		for _, arg := range c.Args[:3+keys] {
			command = append(command, arg)
		}
		if isAcquire(c) {
			s.acquireCmd = command
		} else {
			s.leaveCmd = command
		}
	}
	return s
}

func (s scripts) do(command []any, args ...any) []any {
	s.t.Helper()
	reply, err := s.server.Client().Do(s.t.Context(), append(slices.Clip(command), args...)...).Result()
	require.NoError(s.t, err)
	if list, ok := reply.([]any); ok {
		return list
	}
	return []any{reply}
}

// acquireArgs are the arguments of acquire.lua. The zero value is a polling caller that
// has just arrived, with a TTL and an entry lifetime of one minute and no queue limit.
type acquireArgs struct {
	mode, inbox    string
	ttl, entryLife string // ms
	maxQueue       int
	age            time.Duration
}

func (s scripts) acquire(token string, q acquireArgs) []any {
	s.t.Helper()
	q.mode, q.ttl, q.entryLife = cmp.Or(q.mode, "poll"), cmp.Or(q.ttl, "60000"), cmp.Or(q.entryLife, "60000")
	reply := s.do(s.acquireCmd, token, q.ttl, q.mode, q.inbox, q.entryLife, q.maxQueue, q.age.Microseconds(), 0)
	if len(reply) == 1 && reply[0].(int64) > 0 { // the fast path's form of a grant
		return []any{int64(1), reply[0]}
	}
	return reply
}

// leave removes a token. If next is not "", it also queues that token.
func (s scripts) leave(token, tombstone, next string) []any {
	s.t.Helper()
	if next == "" {
		return s.do(s.leaveCmd, token, tombstone)
	}
	return s.do(s.leaveCmd, token, tombstone, next, "60000", "", "60000", 0)
}

func (s scripts) requireCode(want int, reply []any) {
	s.t.Helper()
	require.EqualValues(s.t, want, reply[0], reply)
}

// free deletes the lock without running a script.
func (s scripts) free() {
	s.t.Helper()
	require.EqualValues(s.t, 1, s.server.Client().Del(s.t.Context(), lockKey("key")).Val())
}

func (s scripts) owner() string {
	return s.server.Client().Get(s.t.Context(), lockKey("key")).Val()
}

func (s scripts) queue() []string {
	return s.server.Client().ZRange(s.t.Context(), "reqlock:{key}:queue", 0, -1).Val()
}

func (s scripts) ttlOf(name string) time.Duration {
	return s.server.Client().PTTL(s.t.Context(), "reqlock:{key}:"+name).Val()
}

// expireSoon sets the TTL of a key to one second.
func (s scripts) expireSoon(name string) {
	s.t.Helper()
	require.True(s.t, s.server.Client().PExpire(s.t.Context(), "reqlock:{key}:"+name, time.Second).Val())
}

// These states are rare, or become visible through a Locker only after a second failure.
func TestScriptEdgeCases(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	learnt := learnScripts(t, server)

	cases := []struct {
		name string
		run  func(*testing.T, scripts)
	}{
		{"a repeated acquire by the holder returns its fence and resets the TTL", func(t *testing.T, s scripts) {
			first := s.acquire("a", acquireArgs{mode: "try"})
			s.expireSoon("lock")
			s.expireSoon("fence")
			require.Equal(t, first, s.acquire("a", acquireArgs{mode: "try"}))
			require.Equal(t, first, s.acquire("a", acquireArgs{}))
			require.Greater(t, s.ttlOf("lock"), 10*time.Second)
			require.Greater(t, s.ttlOf("fence"), 10*time.Second)
		}},
		{"a repeated acquire by the holder gets a new fence if the counter is missing", func(t *testing.T, s scripts) {
			first := s.acquire("a", acquireArgs{})
			server.Client().Del(t.Context(), "reqlock:{key}:fence")
			again := s.acquire("a", acquireArgs{})
			s.requireCode(1, again)
			require.Greater(t, again[1], first[1])
		}},
		{"a repeated leave returns the grant of the next caller again", func(t *testing.T, s scripts) {
			s.acquire("a", acquireArgs{})
			first := s.leave("a", "0", "b")
			s.requireCode(1, first)

			s.expireSoon("lock")
			require.Equal(t, []any{int64(0), int64(1), first[2]}, s.leave("a", "0", "b"))
			require.Greater(t, s.ttlOf("lock"), 10*time.Second)
			require.Empty(t, s.queue())
		}},
		{"a leave does not queue an abandoned token", func(t *testing.T, s scripts) {
			s.leave("b", "60000", "")
			s.acquire("a", acquireArgs{})
			require.Equal(t, []any{int64(1), int64(-1)}, s.leave("a", "0", "b"))
			require.Empty(t, s.owner())
			require.Empty(t, s.queue())
		}},
		{"a leave does not grant a lock that was already missing", func(t *testing.T, s scripts) {
			s.acquire("a", acquireArgs{})
			s.acquire("b", acquireArgs{})
			s.free()

			reply := s.leave("a", "0", "c")
			s.requireCode(-1, reply)
			s.requireCode(4, reply[1:])
			require.Empty(t, s.owner())
			require.Equal(t, []string{"b", "c"}, s.queue())
		}},
		{"a leave returns the holder's remaining TTL for the next caller", func(t *testing.T, s scripts) {
			s.acquire("a", acquireArgs{})
			reply := s.leave("x", "0", "c")
			s.requireCode(0, reply)
			require.Greater(t, reply[3], int64(10_000))
		}},
		{"an acquire with an abandoned token grants a free lock to the oldest waiter", func(t *testing.T, s scripts) {
			s.acquire("a", acquireArgs{})
			s.acquire("b", acquireArgs{})
			s.leave("c", "60000", "")
			s.free()
			require.Equal(t, []any{int64(-1)}, s.acquire("c", acquireArgs{}))
			require.Equal(t, "b", s.owner())
		}},
		{"a tombstone refuses a delayed acquire, and is not shortened by another leave", func(t *testing.T, s scripts) {
			s.requireCode(1, s.acquire("a", acquireArgs{mode: "try"}))
			s.requireCode(1, s.leave("a", "10000", ""))
			s.requireCode(-1, s.acquire("a", acquireArgs{mode: "try"}))
			require.Empty(t, s.owner())

			s.requireCode(-1, s.leave("a", "5000", ""))
			require.Greater(t, s.ttlOf("tombstones"), 7*time.Second)
			require.LessOrEqual(t, s.ttlOf("tombstones"), 10*time.Second)
		}},
		{"an expired tombstone is removed", func(t *testing.T, s scripts) {
			s.leave("c", "1", "")
			require.Eventually(t, func() bool {
				s.leave("d", "60000", "")
				return server.Client().ZCard(t.Context(), "reqlock:{key}:tombstones").Val() == 1
			}, patience, time.Millisecond)
		}},
		{"an expired tombstone is ignored before its removal", func(t *testing.T, s scripts) {
			s.leave("d", "60000", "")
			s.leave("c", "1", "")
			require.Eventually(t, func() bool { return s.acquire("c", acquireArgs{})[0] == int64(1) }, patience, time.Millisecond)
		}},
		{"a try does not queue", func(t *testing.T, s scripts) {
			s.acquire("a", acquireArgs{})
			s.requireCode(2, s.acquire("b", acquireArgs{mode: "try"}))
			require.Empty(t, s.queue())
		}},
		{"a try gets the lock if all waiters are dead", func(t *testing.T, s scripts) {
			s.acquire("a", acquireArgs{})
			s.acquire("b", acquireArgs{mode: "wait", inbox: "no-subscriber"})
			s.acquire("c", acquireArgs{mode: "wait", inbox: "no-subscriber"})
			s.free()
			s.requireCode(1, s.acquire("d", acquireArgs{mode: "try"}))
		}},
		{"a waiter whose entry has expired is skipped", func(t *testing.T, s scripts) {
			s.acquire("a", acquireArgs{})
			s.acquire("b", acquireArgs{entryLife: "0"})
			s.leave("a", "0", "")
			require.Empty(t, s.owner())
		}},
		{"the requester and the next caller count as alive without a subscription", func(t *testing.T, s scripts) {
			s.leave("x", "60000", "") // avoids the fast path
			s.requireCode(1, s.acquire("b", acquireArgs{mode: "wait", inbox: "no-subscriber"}))
			require.Equal(t, int64(1), s.do(s.leaveCmd, "b", "0", "c", "60000", "no-subscriber", "60000", 0)[1])
		}},
		{"a granted lock has the TTL of its new holder", func(t *testing.T, s scripts) {
			s.acquire("a", acquireArgs{})
			s.acquire("b", acquireArgs{ttl: "300000"})
			s.free()

			reply := s.acquire("c", acquireArgs{}) // c must not overtake b
			s.requireCode(3, reply)
			require.Equal(t, int64(300_000), reply[2], "the reply must contain the new holder's TTL")
			require.Greater(t, s.ttlOf("lock"), time.Minute)

			s.acquire("d", acquireArgs{ttl: "600000", age: time.Hour})
			s.leave("b", "0", "e")
			require.Equal(t, "d", s.owner())
			require.Greater(t, s.ttlOf("lock"), 5*time.Minute)
		}},
		{"a waiter keeps its position if it later reports a lower age", func(t *testing.T, s scripts) {
			s.acquire("a", acquireArgs{})
			s.acquire("b", acquireArgs{age: time.Hour})
			s.acquire("c", acquireArgs{age: time.Minute})

			reply := s.acquire("b", acquireArgs{})
			require.Equal(t, []string{"b", "c"}, s.queue())
			require.Equal(t, int64(0), reply[3])
			require.Equal(t, int64(1), s.acquire("c", acquireArgs{})[3])
		}},
		{"a full queue keeps its waiters and rejects new ones", func(t *testing.T, s scripts) {
			s.acquire("a", acquireArgs{})
			s.requireCode(3, s.acquire("b", acquireArgs{maxQueue: 1}))
			s.acquire("c", acquireArgs{age: time.Hour})
			s.requireCode(3, s.acquire("b", acquireArgs{maxQueue: 1}))
			s.requireCode(5, s.acquire("d", acquireArgs{maxQueue: 2}))
			require.Equal(t, []string{"c", "b"}, s.queue())
		}},
		{"a caller that triggers a grant is checked against the remaining waiters", func(t *testing.T, s scripts) {
			s.acquire("a", acquireArgs{})
			s.acquire("b", acquireArgs{})
			s.acquire("c", acquireArgs{})
			s.free()

			reply := s.acquire("d", acquireArgs{maxQueue: 1}) // behind c
			s.requireCode(5, reply)
			require.Equal(t, int64(1), reply[3])
			require.Equal(t, []string{"c"}, s.queue())
			require.EqualValues(t, 1, server.Client().HLen(t.Context(), "reqlock:{key}:entries").Val())

			s.free()
			s.requireCode(3, s.acquire("d", acquireArgs{maxQueue: 1}))
		}},
		{"an unused queue expires", func(t *testing.T, s scripts) {
			s.acquire("a", acquireArgs{})
			s.acquire("b", acquireArgs{})
			require.Greater(t, s.ttlOf("queue"), time.Minute)
			require.Greater(t, s.ttlOf("entries"), time.Minute)
		}},
		{"the highest fence is the maximum of the counter and the time", func(t *testing.T, s scripts) {
			s.acquire("a", acquireArgs{})
			server.Client().Del(t.Context(), "reqlock:{key}:fence")
			now := server.Client().Time(t.Context()).Val().UnixMicro()
			require.GreaterOrEqual(t, s.acquire("b", acquireArgs{})[1], now-1)

			server.Client().Set(t.Context(), "reqlock:{key}:fence", int64(1)<<52, 0)
			require.Equal(t, int64(1)<<52, s.acquire("b", acquireArgs{})[1])
		}},
		{"a waiter keeps its position if the server is out of memory", func(t *testing.T, s scripts) {
			s.acquire("a", acquireArgs{})
			s.acquire("b", acquireArgs{})

			configure(t, server.Client(), "maxmemory 1")
			defer configure(t, server.Client(), "maxmemory 0")
			s.requireCode(3, s.acquire("b", acquireArgs{}))
			s.requireCode(1, s.leave("a", "0", ""))
			require.Equal(t, "b", s.owner())
		}},
	}

	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			require.NoError(t, server.Client().FlushAll(t.Context()).Err())
			s := learnt
			s.t = t
			c.run(t, s)
		})
	}
}
