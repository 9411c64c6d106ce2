package main

import (
	"context"
	"strings"
	"testing"

	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

func TestSplitCommandIsCountedOnce(t *testing.T) {
	const sent = "*2\r\n$5\r\nHELLO\r\n$1\r\n3\r\n" +
		"*3\r\n$7\r\nEVALSHA\r\n$4\r\n*1\r\n\r\n$0\r\n\r\n" +
		"*1\r\n$4\r\nping\r\n" +
		"*2\r\n$3\r\nget\r\n$12\r\n$3\r\nSET\r\n*1\n\r\n" +
		"*3\r\n$6\r\nclient\r\n$7\r\nsetinfo\r\n$0\r\n\r\n"

	for size := 1; size <= len(sent); size++ {
		var counter commandCounter
		parser := commandParser{counter: &counter}
		for b := []byte(sent); len(b) > 0; {
			n := min(size, len(b))
			parser.parse(b[:n])
			b = b[n:]
		}
		require.EqualValues(t, 2, counter.sent.Load(), "size %d", size)
	}
}

func TestCounterAgreesWithRedis(t *testing.T) {
	addr := redistest.Start(t).Addr()
	ctx := t.Context()
	srv, err := connect(ctx, addr)
	require.NoError(t, err)
	defer srv.close()

	large := strings.Repeat("*1\r\n", 100_000)
	for _, c := range []struct {
		name string
		send func(*testing.T, setup)
	}{
		{"go-redis", func(t *testing.T, s setup) {
			client := s.client()
			t.Cleanup(func() { _ = client.Close() })
			require.NoError(t, client.Set(ctx, "key", large, 0).Err())
			require.NoError(t, client.Get(ctx, "key").Err())
			require.NoError(t, client.Ping(ctx).Err())

			_, err := client.Pipelined(ctx, func(p redis.Pipeliner) error {
				for range 1000 {
					p.Get(ctx, "none")
				}
				return nil
			})
			require.ErrorIs(t, err, redis.Nil)

			inbox := client.Subscribe(ctx, "inbox")
			t.Cleanup(func() { _ = inbox.Close() })
			_, err = inbox.Receive(ctx)
			require.NoError(t, err)
		}},
		{"rueidis", func(t *testing.T, s setup) {
			client, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{addr}, DialCtxFn: s.dialRueidis})
			require.NoError(t, err)
			t.Cleanup(client.Close)
			require.NoError(t, client.Do(ctx, client.B().Set().Key("key").Value(large).Build()).Error())
			require.NoError(t, client.Do(ctx, client.B().Get().Key("key").Build()).Error())
			require.NoError(t, client.Do(ctx, client.B().Ping().Build()).Error())

			var many rueidis.Commands
			for range 1001 {
				many = append(many, client.B().Get().Key("none").Build())
			}
			for _, reply := range client.DoMulti(ctx, many...) {
				require.True(t, rueidis.IsRedisNil(reply.Error()))
			}
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			var counter commandCounter
			before, err := srv.calls(ctx)
			require.NoError(t, err)
			c.send(t, setup{redis: addr, counter: &counter})
			after, err := srv.calls(ctx)
			require.NoError(t, err)
			assert.EqualValues(t, 1003, counter.sent.Load())
			assert.EqualValues(t, 1003, after-before)
		})
	}
}

func TestCommandsInScriptsCountAsRunButNotAsSent(t *testing.T) {
	srv, err := connect(t.Context(), redistest.Start(t).Addr())
	require.NoError(t, err)
	defer srv.close()
	var counter commandCounter
	client := setup{redis: srv.addr, counter: &counter}.client()
	defer client.Close()
	require.NoError(t, client.Eval(context.Background(), "redis.call('SET', KEYS[1], 1) return redis.call('GET', KEYS[1])", []string{"key"}).Err())
	calls, err := srv.calls(t.Context())
	require.NoError(t, err)
	assert.EqualValues(t, 1, counter.sent.Load())
	assert.EqualValues(t, 3, calls)
}
