package redisconn

import (
	"fmt"
	"strconv"
	"strings"
	"time"
)

// Info is the reply to INFO, or several such replies on separate lines.
type Info string

// Field returns the value of a field, or "" if that field is missing.
func (info Info) Field(name string) string {
	_, rest, _ := strings.Cut("\n"+string(info), "\n"+name+":")
	value, _, _ := strings.Cut(rest, "\n")
	return strings.TrimSpace(value)
}

// clusterStartDelay is the time after its start in which a master of a Cluster refuses all keys.
const clusterStartDelay = 2 * time.Second

// CheckReady returns an error while the server is starting. Such a server replies to INFO, but
// refuses all keys, and two of its fields can be wrong:
//   - A server that loads its data shows appendonly as off.
//   - A Cluster's former master calls itself a master, until the other nodes have corrected its role.
//
// The error is a redis.Error, with the code that the server would send for a key.
func (info Info) CheckReady() error {
	if info.Field("loading") == "1" {
		return startingError("LOADING Redis is loading its data")
	}

	uptime, hasUptime := info.uptime()
	isClusterMaster := info.Field("cluster_enabled") == "1" && !info.IsReplica()
	if isClusterMaster && hasUptime && uptime.Abs() < clusterStartDelay { // negative after a step of the clock
		return startingError("CLUSTERDOWN the master has only just started")
	}
	return nil
}

type startingError string

func (e startingError) Error() string { return string(e) }
func (startingError) RedisError()     {}

// IsReplica reports whether the server follows a master.
func (info Info) IsReplica() bool { return info.Field("role") == "slave" }

// hasBeenReplica reports whether this process has ever followed a master. Before Redis 7, INFO does
// not show that after a promotion.
func (info Info) hasBeenReplica() bool {
	received := info.Field("total_net_repl_input_bytes")
	return info.IsReplica() || (received != "" && received != "0")
}

func (info Info) uptime() (uptime time.Duration, ok bool) {
	seconds, err := strconv.Atoi(info.Field("uptime_in_seconds"))
	return time.Duration(seconds) * time.Second, err == nil
}

// start returns the limits of the server's start time, or zero times if the uptime is missing.
// Redis subtracts two times in whole seconds, so its uptime can be a second too long or too short.
func (info Info) start() (earliest, latest time.Time) {
	uptime, ok := info.uptime()
	if !ok {
		return time.Time{}, time.Time{}
	}

	now := time.Now()
	if uptime < 0 { // The server's clock was set back, so the server can have any age.
		return time.Time{}, now
	}
	return now.Add(-uptime - time.Second), now.Add(-max(0, uptime-time.Second))
}

// A ForbiddenInfoError is the warning for an ACL or a proxy that refuses INFO.
type ForbiddenInfoError struct{ Reply error }

func (e ForbiddenInfoError) Error() string {
	return fmt.Sprintf("INFO: %v: a restart that loses the locks goes unnoticed, and a key can then have two holders; "+
		"allow INFO, so that the Locker pauses after a restart", e.Reply)
}

func (e ForbiddenInfoError) Unwrap() error { return e.Reply }
