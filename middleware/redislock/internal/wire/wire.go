// Package wire defines what redislock's packages have in common when they talk to
// Redis: scripts, key names, time limits and the meaning of errors. It does no I/O.
package wire

import (
	"crypto/sha256"
	"encoding/hex"
	"strings"
	"time"
)

const (
	// MaxBatch is the largest number of commands in one round trip.
	MaxBatch = 128

	maxTagBytes = 128
)

var (
	tagEscaper   = strings.NewReplacer("{", "%7B", "}", "%7D", "%", "%25")
	tagUnescaper = strings.NewReplacer("%7B", "{", "%7D", "}", "%25", "%")
)

// Key returns the Redis key "prefix{tag}suffix". All Redis keys of one application
// key have the same hash tag, so a Cluster keeps them in one slot.
func Key(prefix, key, suffix string) string { return prefix + "{" + Tag(key) + "}" + suffix }

// Tag returns a unique hash tag without braces for an application key. Long keys are
// hashed. A hashed tag starts with "%s", which no escaped key does.
func Tag(key string) string {
	if len(key) > maxTagBytes {
		sum := sha256.Sum256([]byte(key))
		return "%sha256:" + hex.EncodeToString(sum[:])
	}
	return tagEscaper.Replace(key)
}

// Untag reverses [Tag]. It returns a hashed tag unchanged.
func Untag(tag string) string { return tagUnescaper.Replace(tag) }

// Millis rounds d up to milliseconds, so that a key in Redis outlasts the local lease.
func Millis(d time.Duration) int64 { return int64((d + time.Millisecond - 1) / time.Millisecond) }

// Int returns the integer at index i of an array reply, or 0 if there is none.
func Int(fields []any, i int) (n int64) {
	if i < len(fields) {
		n, _ = fields[i].(int64)
	}
	return n
}
