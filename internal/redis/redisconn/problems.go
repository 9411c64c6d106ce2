package redisconn

import (
	"fmt"

	"github.com/redis/go-redis/v9"
)

// Both Redis Lockers report these problems. redsynclock also receives them from the redislock
// Locker behind its stores, and recognises them by their types, so that it reports each only once.

// A ServerError is the failure of one server.
type ServerError struct {
	Server string // the same name as in the lock.BackendRecovered that ends the outage
	Err    error
}

func (e *ServerError) Error() string { return e.Server + ": " + e.Err.Error() }
func (e *ServerError) Unwrap() error { return e.Err }

// QuorumMemberName returns the name that identifies a member of a quorum in the events of redislock.
func QuorumMemberName(addr string, members int) string {
	return fmt.Sprintf("redis at %s, one of %d masters", addr, members)
}

// An EvictionError warns that a server can evict keys.
type EvictionError struct{ Policy string }

func (e EvictionError) Error() string {
	return fmt.Sprintf("maxmemory-policy is %s: a full server can evict locks, records and quota counters, and a request can then run twice; set it to noeviction", e.Policy)
}

// CheckEviction returns an [EvictionError] for an unsafe maxmemory-policy. It accepts "" for an unknown policy.
func CheckEviction(policy string) error {
	if policy == "" || policy == "noeviction" {
		return nil
	}
	return EvictionError{policy}
}

// An UnreadableHooksError warns that [HooksOf] does not support this version of go-redis.
type UnreadableHooksError struct{}

func (UnreadableHooksError) Error() string {
	return fmt.Sprintf("the hooks of go-redis %s cannot be read, so the Locker's own connections skip your DialHooks, "+
		"and redsynclock does not batch commands; upgrade reqlock, or use an earlier go-redis", redis.Version())
}
