// Package history defines what the pods, the clients and the fault injector of a
// chaos run record, and the settings that they share.
package history

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// A Time is a reading of the machine's monotonic clock, so the times of
// different processes are comparable.
type Time = time.Duration

// Now returns the current Time.
func Now() Time {
	var now unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &now); err != nil {
		panic(err)
	}
	return Time(now.Nano())
}

// A Span is a closed interval of time.
type Span struct{ From, To Time }

// Overlaps reports whether s and other have a moment in common.
func (s Span) Overlaps(other Span) bool { return s.From <= other.To && other.From <= s.To }

// A History is the complete record of a chaos run.
type History struct {
	Runs      []*Run
	Responses []Response
	Retries   []Retry
	Swaps     []Swap
	Faults    []Fault
	Stalls    []Span // times in which the machine did not run the proxies
	Unfenced  bool   // the Locker has no fences

	Committed   []string // IDs of the runs whose transactions are in the database at the end
	LostCommits []string // IDs of the runs whose transactions reached only a former primary
}

// A Run is one call of a guarded handler.
type Run struct {
	ID      string
	Pod     int
	Request Request
	Fence   uint64
	TTL     time.Duration
	Arrived Time   // arrival of the request at the pod
	Started Time   // start of the handler
	Steps   []Time // moments at which the handler worked under its lease
	Lost    Time   // moment at which the handler found that its lease was lost, or 0
}

func (r *Run) String() string { return fmt.Sprintf("run %s (pod %d, fence %d)", r.ID, r.Pod, r.Fence) }

// A Response is what a client received for one request.
type Response struct {
	Span
	Request  Request
	Pod      int
	Status   int      // 0 if no header arrived
	Reason   string   // reason of a denial
	Events   []string // data of the handler's events; after a resume, also of the earlier ones
	LastID   string   // ID of the last of Events
	CleanEnd bool     // the body ended without a read error or an error event

	Joined, Replayed bool
	Resumed          bool // the request was a GET that continued a stream
}

// Succeeded reports whether the client would consider the response complete.
func (r Response) Succeeded() bool { return r.Status/100 == 2 && r.CleanEnd }

// RunID returns the run that sent the first event, which must exist.
func (r Response) RunID() string {
	id, _, _ := strings.Cut(r.Events[0], " ")
	return id
}

// A Retry repeats a successful request with an Idempotency-Key while no fault is active.
type Retry struct {
	RunID string   // run that produced the successful response
	Last  Response // response to the last attempt
}

// A Swap is a read and a later write of the fenced register by one handler.
type Swap struct {
	Span
	Old, New string
}

// A Loss is a set of the kinds of data that a back end can lose in a fault.
type Loss uint8

// The kinds of data in a back end.
const (
	Locks   Loss = 1 << iota
	Claims       // without its claim, an operation can run again
	Results      // the records are lost, but the pods that still run restore their claims
	Budgets
	Pools

	// Contact means that some pods cannot reach a store that others can. To those
	// others, the pods look dead.
	Contact

	Records = Claims | Results
)

// A Fault is an injected fault, from its start to its repair.
type Fault struct {
	Span
	Name         string
	MayLose      Loss // the exceptions that docs/reference/guarantees.md states for this fault
	Throttled    bool // the fault only slowed down a pod
	KilledPods   []int
	ShutDownPods []int
	Shards
	Recovery time.Duration // time from the repair until all keys and pods had served again
	Stuck    []string      // keys and pods that did not serve again in time
}

// Ended reports whether the process of a pod has ended in f.
func (f Fault) Ended(pod int) bool {
	return slices.Contains(f.KilledPods, pod) || slices.Contains(f.ShutDownPods, pod)
}

// Shards describes how a fault of one master in a Cluster affects the keys.
type Shards struct {
	Spared []string // keys that need only other masters
	Paused []string // keys whose locks the master has lost in a restart
	Grace  Span     // time in which the master must grant none of Paused
}
