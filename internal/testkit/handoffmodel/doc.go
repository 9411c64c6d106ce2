// Package handoffmodel models the hand-off of a lock between processes. The model is small enough
// to explore exhaustively. Its tests visit every reachable state of two or three pods, one Redis
// and the messages between them, and check the protocol's properties in each state. They then
// disable each rule in turn, and check that a property fails.
//
// RULES.md lists the rules. Comments in this package and in the scripts of middleware/redislock
// refer to them by number. Before you change a script, change the model and run:
//
//	go test -tags full -v ./internal/testkit/handoffmodel
//
// A violated property is reported with a shortest sequence of steps that leads to it:
//
//  1. A1 sends its first acquire
//  2. A1 gives up waiting
//  3. Redis runs the leave of A1
//  4. Redis runs a command of A1: it is the owner
//
// state.go defines the state, redis.go models the scripts, pod.go models a process, and
// localqueue.go models the hand-off to local waiters. steps.go lists the possible steps,
// properties.go the properties, and rules.go the rules that can be disabled.
//
// # What must hold
//
//   - No two leases are valid at once.
//   - The fence rises with every new holder.
//   - Redis keeps no token whose pod is done with it, unless its leave is still
//     to come or the pod has died. A token named in a leave is not held again.
//   - A waiter is not overtaken by a newer one if it was confirmed as
//     queued, polls in time, and listens or is not subscribed yet. The exception
//     is a local hand-off to a caller in the holder's process.
//   - Once the faults stop, every waiter is eventually served.
//     Config.FrozenClock checks this without timeouts, which tests the hand-off
//     itself.
//
// # Simplifications
//
//   - There is one key. A pod has one contender at a time, up to two local
//     waiters behind it, and up to three acquisitions.
//   - Time advances in ticks. A TTL is two or three. A lock expires at any moment
//     from its TTL to Config.Drift later, by the clocks of the pods, which have
//     the same rate. A holder relies on its TTL. It uses a lease while any time
//     is left, whereas the real client requires a third of the TTL.
//   - Commands execute and grants arrive in any order and with any delay, even
//     after their sender has given up or died. A lost command is modelled as
//     one that executes last. A leave that names no waiter is acknowledged when
//     it executes. Unless Config.Slow is set, an extend is one step, and a reply
//     arrives when its command executes.
//   - A holder with a local waiter sends a leave that names the waiter, retries it
//     once, and then sends a plain leave. A holder without a local waiter
//     is done once its leave is sent. The real client waits for the reply.
//   - Waiters can poll at any time, not only when a poll is due.
//   - Tombstones never expire, so no command outlives its token's tombstone.
//   - Tickets are exact. Real tickets are off by the latency of a command.
//   - Faults counts all other failures. Each exploration allows for a
//     few crashes, lost replies, lost grants, cut inboxes (some still count as
//     subscribed) and restarts without data. Restarts break all connections, and
//     every pod detects them.
//
// # What the model omits
//
// The model omits failover, quorums, join, queue limits, tries without waiting, a restart from an
// old snapshot, and commands that are written before a restart but sent after it. It also omits
// the rules about clean-up, go-redis and the order inside a script (5, 7, 16 to 20). Polling
// waiters are modelled as waiters without an inbox.
package handoffmodel
