// Package redislist finds and reads the locks of both Redis Lockers.
package redislist

import (
	"context"
	_ "embed"
	"fmt"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/lockcore/listing"
)

// scanCount keeps each SCAN at about a millisecond of the server's time.
const scanCount = 1000

//go:embed holder.lua
var holderScript string

var globEscaper = strings.NewReplacer(`\`, `\\`, `*`, `\*`, `?`, `\?`, `[`, `\[`, `]`, `\]`)

// A ScanFunc sends one SCAN command to one server, like [redis.Client.Scan].
type ScanFunc func(ctx context.Context, cursor uint64, match string, count int64) *redis.ScanCmd

// Scan calls found at least once for each Redis key with this literal prefix and suffix.
func Scan(ctx context.Context, scan ScanFunc, prefix, suffix string, found func(name string)) error {
	pattern := globEscaper.Replace(prefix) + "*" + globEscaper.Replace(suffix)
	for cursor := uint64(0); ; {
		names, next, err := scan(ctx, cursor, pattern, scanCount).Result()
		if err != nil {
			return fmt.Errorf("SCAN: %w", err)
		}
		for _, name := range names {
			found(name)
		}

		if next == 0 {
			return nil
		}
		cursor = next
	}
}

// Read returns the held locks among names, in one round trip. keys returns the KEYS of
// holder.lua for a name. Each Fence is the value of the fence counter. A fence is the
// server's time of the grant, so it also gives the age.
func Read(ctx context.Context, client redis.Cmdable, names []string, keys func(name string) []string) (map[string]listing.Holder, error) {
	pipe := client.Pipeline()
	replies := make(map[string]*redis.Cmd, len(names))
	for _, name := range names {
		replies[name] = pipe.Eval(ctx, holderScript, keys(name))
	}
	if _, err := pipe.Exec(ctx); err != nil {
		return nil, err
	}
	holders := make(map[string]listing.Holder, len(names))
	for name, reply := range replies {
		if fields, _ := reply.Val().([]any); len(fields) == 5 {
			holders[name] = parseHolder(fields)
		}
	}
	return holders, nil
}

// parseHolder decodes the reply for one lock: its token, fence counter, the server's time, TTL and
// number of waiters.
func parseHolder(fields []any) listing.Holder {
	number := func(i int) int64 {
		n, _ := fields[i].(int64)
		return max(n, 0)
	}

	token, _ := fields[0].(string)
	counter := number(1)
	now := number(2)
	ttl := number(3)
	waiters := number(4)

	h := listing.Holder{Token: token, Fence: uint64(counter), TTL: time.Duration(ttl) * time.Millisecond, Waiters: int(waiters)}
	if counter > 0 {
		h.Age = time.Duration(max(now-counter, 1)) * time.Microsecond
	}
	return h
}
