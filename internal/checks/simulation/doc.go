// Package simulation checks docs/reference/guarantees.md under random faults. It contains only tests.
//
// Three pods, their Redis servers and their clients run in one bubble, on a fake clock. A seed
// determines the requests and the faults, but not Go's scheduling or the Lockers' jitter. A failure
// therefore prints the history of its run, and a seed may need several runs to fail again:
//
//	go test ./internal/checks/simulation -run Guarantees/redislock/quorum -seed 7 -count 10
//
// One pod uses gin, and two TTLs compete for the same keys. Some messages share their Idempotency-Key
// with a message of another user, or with one that has another body.
//
// Jobs under lock.Do and lock.AcquireAll compete with plain, nested and detached handlers for the same
// keys. A request without a guard starts each job. Some holders re-enter their keys with lock.Do.
//
// The simulation runs both Redis Lockers with one server, a quorum and shards. It checks:
//
//   - exclusion, fences, responses, replays, Stops, budgets, slots, once and recovery;
//   - that each live lease matches the store, and no key stays locked;
//   - that a disconnect cancels a WithDetach handler only at its limit;
//   - that a confirmed Stop reaches the holder once Redis is healthy.
package simulation
