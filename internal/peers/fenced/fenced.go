// Package fenced gives plain redsync the fence script of redsynclock, so that a benchmark can
// compare locks that cause the same work in Redis.
package fenced

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
)

// A Client adds the fence script to the round trip of each SET NX. The fence of a key is in
// "fence:" + key. If the wrapped client is an AutoPipeliner, it needs FullDuplex, because a
// Pipeline otherwise makes its own round trip.
type Client struct {
	redis.UniversalClient
	script string // the SHA-1 digest
}

// NewClient loads the script into Redis. The working directory must be in this module.
func NewClient(ctx context.Context, client redis.UniversalClient) (*Client, error) {
	source, err := readScript(ctx)
	if err != nil {
		return nil, fmt.Errorf("read the fence script: %w", err)
	}
	script, err := client.ScriptLoad(ctx, string(source)).Result()
	if err != nil {
		return nil, fmt.Errorf("load the fence script: %w", err)
	}
	return &Client{client, script}, nil
}

// readScript asks the go command for the script's directory, because embed cannot reach another module.
func readScript(ctx context.Context) ([]byte, error) {
	const redsynclock = "github.com/reqlock/reqlock/middleware/redsynclock"
	dir, err := exec.CommandContext(ctx, "go", "list", "-find", "-f", "{{.Dir}}", redsynclock).Output()
	if err != nil {
		return nil, fmt.Errorf("go list %s: %w", redsynclock, err)
	}
	return os.ReadFile(filepath.Join(strings.TrimSpace(string(dir)), "confirm.lua"))
}

// SetNX sends SET NX and the script together, and waits for both replies.
func (c *Client) SetNX(ctx context.Context, key string, token any, ttl time.Duration) *redis.BoolCmd {
	keys := []string{key, "reservation:" + key, "fence:" + key}

	pipe := c.Pipeline()
	set := pipe.SetNX(ctx, key, token, ttl)
	pipe.EvalSha(ctx, c.script, keys, token, ttl.Milliseconds())
	_, err := pipe.Exec(ctx)
	return redis.NewBoolResult(set.Val(), err)
}
