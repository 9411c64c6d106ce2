package history

import (
	"fmt"
	"time"
)

// Settings of all pods.
const (
	TTL            = 2 * time.Second
	SessionTimeout = 3 * time.Second  // replaces the TTL on ZooKeeper
	DefaultTTL     = 10 * time.Second // of the route Busy
	Wait           = time.Second
	StepTime       = 15 * time.Millisecond // pause after each step of a handler

	RunsPerBudget  = 4 // runs that fit into a budget of requests, tokens or money
	ConcurrentRuns = 2 // runs that fit into a concurrency limit
	PoolSize       = 8 // slots of each pool
)

// The Lockers of the Redis back ends.
const (
	Redislock   = "redislock"
	Redsynclock = "redsynclock"
)

// A Route names a guard of the pods.
type Route string

// The routes are named after the feature that they test.
const (
	Lock        Route = "lock"
	Busy        Route = "busy" // a plain lock with the default TTL, whose handlers compute
	Register    Route = "register"
	Interrupt   Route = "interrupt"
	Fallback    Route = "fallback"
	Join        Route = "join"
	Replay      Route = "replay"
	JoinReplay  Route = "join-replay"
	Transaction Route = "transaction"
	Resume      Route = "resume"
	Requests    Route = "requests"
	Rate        Route = "rate" // like Requests, but without a calendar limit
	Tokens      Route = "tokens"
	Cost        Route = "cost"      // a limit of money in the second of three scopes
	Transport   Route = "transport" // a limit of money that quota.Transport enforces
	Concurrent  Route = "concurrent"
	Slots       Route = "slots"
	LongSlots   Route = "long-slots" // a second pool, whose holder is killed
)

// A Request describes an HTTP request. Route and Key form the path, and User and
// IdempotencyKey are headers.
type Request struct {
	Route          Route
	Key            string
	User           string
	IdempotencyKey string
	Body           Body
}

// A Body contains the instructions for the handler.
type Body struct {
	Text      string // text that each event repeats
	Steps     int    // number of events in a complete response
	Abort     bool   // the handler panics before its last step
	LateWrite bool   // the write to the register arrives after the release
}

// Event returns the data of the event that a run of r sends in a step.
func (r Request) Event(runID string, step int) string {
	return fmt.Sprintf("%s %d %s %s %s", runID, step, r.Key, r.User, r.Body.Text)
}

// A PodConfig is the argument of the pod command, in JSON.
type PodConfig struct {
	Index     int
	Listen    string
	Backend   string
	Locker    string            // Redislock or Redsynclock; "" if the back end is not Redis
	Break     string            // name of a deliberate defect, or ""
	Redis     []string          // addresses of the Redis servers or sentinels
	Master    string            // name of the master under Sentinel
	Postgres  string            // URL of the database
	ZooKeeper []string          // addresses of the ensemble
	Proxies   map[string]string // address to dial for each server address
	Journal   string            // path of the journal
	Register  string            // URL of the fenced register
	Provider  string            // URL of the mock model provider
}

// TTL returns the time for which a lease on a route lasts without a renewal.
func (c PodConfig) TTL(route Route) time.Duration {
	switch {
	case route != Busy:
		return TTL
	case c.Backend == "zookeeper":
		return SessionTimeout * 2 / 3 // the limit of silence
	}
	return DefaultTTL
}

// Grace returns the length of the Locker's grace period after a restart of Redis.
func (c PodConfig) Grace() time.Duration {
	switch {
	case c.Locker == Redsynclock:
		return DefaultTTL
	case c.Backend == "cluster":
		return TTL + clusterStartDelay
	}
	return TTL
}

// clusterStartDelay is the time in which a restarted master of a Cluster refuses all commands. Pods can
// restore their claims only afterwards.
const clusterStartDelay = 2 * time.Second

// HasFences reports whether the Locker's leases have fences.
func (c PodConfig) HasFences() bool { return c.Locker != Redsynclock || c.Backend != "quorum" }

// Supports reports whether the back end has the feature of a route.
func (c PodConfig) Supports(route Route) bool {
	switch route {
	case Register:
		return c.HasFences()
	case Transaction:
		return c.Backend == "postgres"
	case Rate: // With a Locker outside Redis, each pod counts separately during an outage.
		return c.Backend != "postgres" && c.Backend != "zookeeper"
	case Resume, Slots, LongSlots:
		return c.Backend != "quorum"
	}
	return true
}
