package redsynclock

import (
	"context"
	"time"

	"github.com/redis/go-redis/v9"
)

// A mutexClient is the client behind redsync's go-redis pool. It passes the
// three commands that a Mutex sends through [server.send].
type mutexClient struct {
	redis.UniversalClient
	server *server
}

func (c mutexClient) SetNX(ctx context.Context, name string, token any, ttl time.Duration) *redis.BoolCmd {
	set := redis.NewBoolCmd(ctx, "set", name, token, "px", ttl.Milliseconds(), "nx")
	return redis.NewBoolResult(ctx.Value(attemptKey{}).(*attempt).send(ctx, c.server, name, set))
}

func (c mutexClient) EvalSha(ctx context.Context, hash string, keys []string, args ...any) *redis.Cmd {
	return c.server.do(ctx, keys[0], scriptCmd(ctx, "evalsha", hash, keys, args...))
}

func (c mutexClient) Eval(ctx context.Context, source string, keys []string, args ...any) *redis.Cmd {
	return c.server.do(ctx, keys[0], scriptCmd(ctx, "eval", source, keys, args...))
}

// scriptCmd builds an EVAL or EVALSHA command.
func scriptCmd(ctx context.Context, command, script string, keys []string, args ...any) *redis.Cmd {
	words := append(make([]any, 0, 3+len(keys)+len(args)), command, script, len(keys))
	for _, key := range keys {
		words = append(words, key)
	}
	cmd := redis.NewCmd(ctx, append(words, args...)...)
	cmd.SetFirstKeyPos(3)
	return cmd
}
