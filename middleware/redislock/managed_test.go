package redislock_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/stores/slotpool"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/slots"
)

// A managedServer imitates another product by putting Lua code before each script. The real server
// then lacks the original script, so the Locker repeats every EVALSHA as EVAL.
type managedServer struct {
	prelude                 string
	dropsScriptsWithoutKeys bool
}

// The error texts are those of ElastiCache Serverless.
const (
	refuseScriptsWithoutKeys = `if #KEYS == 0 then
		return redis.error_reply('ERR Lua scripts without any input keys are not supported.')
	end `
	refusePublish = `local redis = setmetatable({pcall = function(command, ...)
		if command == 'PUBLISH' then return {err = 'ERR Script attempted to access keys that do not hash to the same slot'} end
		return redis.pcall(command, ...)
	end}, {__index = redis}) `
)

// lua54 adds two rules of Lua 5.4: math.min and math.max do not convert strings, and the format %d
// refuses a fraction.
const lua54 = `local math = setmetatable({
		min = function(a, b) return b < a and b or a end,
		max = function(a, b, c) a = a < b and b or a return c and a < c and c or a end,
	}, {__index = math})
	local string = setmetatable({format = function(format, ...)
		local i = 0
		for verb in string.gmatch(format, '%%[%d.]*(%a)') do
			i = i + 1
			assert(verb ~= 'd' or select(i, ...) % 1 == 0, 'number has no integer representation')
		end
		return string.format(format, ...)
	end}, {__index = string}) `

// A managedConn changes the scripts that a client sends.
type managedConn struct {
	net.Conn
	server  managedServer
	pending []byte // start of an incomplete command
}

func (c *managedConn) Write(p []byte) (int, error) {
	c.pending = append(c.pending, p...)
	var out []byte
	for {
		args, rest, err := cutCommand(c.pending)
		if err != nil {
			_, err = c.Conn.Write(out)
			return len(p), err
		}
		c.pending = rest
		if args[0] == "eval" {
			if c.server.dropsScriptsWithoutKeys && args[2] == "0" {
				continue
			}
			args[1] = c.server.prelude + args[1]
		}
		out = fmt.Appendf(out, "*%d\r\n", len(args))
		for _, arg := range args {
			out = fmt.Appendf(out, "$%d\r\n%s\r\n", len(arg), arg)
		}
	}
}

// cutCommand parses the first command in b. It returns an error if that command is incomplete.
func cutCommand(b []byte) (args []string, rest []byte, err error) {
	r := bytes.NewBuffer(b)
	var count, size int
	if _, err := fmt.Fscanf(r, "*%d\n", &count); err != nil {
		return nil, nil, err
	}
	for range count {
		if _, err := fmt.Fscanf(r, "$%d\n", &size); err != nil || r.Len() < size+2 {
			return nil, nil, io.ErrUnexpectedEOF
		}
		args = append(args, string(r.Next(size + 2)[:size]))
	}
	return args, r.Bytes(), nil
}

// open returns a Locker whose commands pass through m to the server of o.
func (m managedServer) open(t *testing.T, o *redis.Options, opts ...redislock.Option) *redislock.Locker {
	dial := o.Dialer
	o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
		conn, err := dial(ctx, network, addr)
		if err != nil {
			return nil, err
		}
		return &managedConn{Conn: conn, server: m}, nil
	}
	client := redis.NewClient(o)
	defer client.Close()
	locks, err := redislock.New(client, opts...)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, locks.Close()) })
	return locks
}

func TestWaitersPollUnlessScriptsAreKnownToPublish(t *testing.T) {
	for name, tt := range map[string]struct {
		server  managedServer
		warning string // pattern, or "" for no warning
	}{
		"the check is refused": {managedServer{prelude: refuseScriptsWithoutKeys + refusePublish}, "without any input keys.*asks every 5 to 500 ms"},
		"PUBLISH is refused":   {managedServer{prelude: refusePublish}, "same slot.*asks every 5 to 500 ms"},
		"the check times out":  {managedServer{prelude: refusePublish, dropsScriptsWithoutKeys: true}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				var seen guardtest.Events
				store := bubble.NewStore(t, bubble.Single)
				holder := tt.server.open(t, store.NewLink().Options())
				waiter := tt.server.open(t, store.NewLink().Options(), redislock.WithObserver(seen.Observe))
				for range 4 {
					held, err := holder.Acquire(t.Context(), "key", lock.Options{})
					require.NoError(t, err)
					const hold = 1100 * time.Millisecond
					time.AfterFunc(hold, func() { assert.NoError(t, held.Release(t.Context())) })
					start := time.Now()
					next, err := waiter.Acquire(t.Context(), "key", lock.Options{Wait: time.Minute})
					require.NoError(t, err)
					assert.LessOrEqual(t, time.Since(start)-hold, 500*time.Millisecond, "duration of the hand-off")
					require.NoError(t, next.Release(t.Context()))
					time.Sleep(10 * time.Second) // The inbox repeats a refused check after 30 seconds.
				}
				if tt.warning == "" {
					require.Empty(t, guardtest.Of[lock.Degraded](&seen))
				} else if warnings := guardtest.Of[lock.Degraded](&seen); assert.Len(t, warnings, 1) {
					assert.Regexp(t, tt.warning, warnings[0].Err)
				}
			})
		})
	}
}

func TestProcessesShareAPoolUnderTheRulesOfLua54(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	// The first process has the longer TTL, so its expiry decides the lifetime of the pool.
	for _, ttl := range []time.Duration{time.Minute, lock.DefaultTTL} {
		o := &redis.Options{Addr: server.Addr(), Dialer: new(net.Dialer).DialContext}
		handle, err := slots.New(managedServer{prelude: lua54}.open(t, o), slots.Config{Name: "model", Size: 2})
		require.NoError(t, err)
		pool, wait := slotpool.Open(handle)
		slot, err := pool.Acquire(t.Context(), slotpool.Request{Tenant: "tenant", Wait: wait, TTL: ttl, Lost: func(error) {}})
		require.NoError(t, err)
		defer slot.Release()
	}
}
