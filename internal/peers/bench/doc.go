// Bench runs redislock (the row "reqlock"), redsynclock, redsync, bsm/redislock
// and rueidislock on one redis-server, and prints one table for each scenario:
//
//	cd internal/peers && go run ./bench
//
//	b  3 processes × 16 goroutines, one key, held for 1 ms
//	f  5,000 callers of one process request one key concurrently, pool of 10 connections
//	h  HTTP requests through gin, 64 and 640 connections
//	i  as h, with 1 ms added to each round trip to Redis
//
// A peer with "+pipeline" uses go-redis's AutoPipeliner, which sends concurrent commands together.
// "+fence" adds the fence script of redsynclock.
//
// Each figure is the median of the runs, except that max, late and unlock are the worst of
// all runs. The peers alternate within a run, so that noise on the machine affects all of them.
// "× best" is the ratio to the best peer that is not part of this project. The limit in b is
// a sync.Mutex with the same number of goroutines in one process.
//
// The callers run in child processes of this program. They report when each hold began and when
// its release began, by the clock of the machine. If two holds of a key overlap, an ERROR appears
// below the table and the exit code is 1.
//
// When the time of b is over, calls that still wait get extra time. If a call does not get
// the key even then, it counts as a failed call, and its wait is included.
//
// In f, the pool is the go-redis pool. redislock opens half as many connections for acquisitions,
// the same number for releases, and up to eight more. rueidislock uses one connection. Each caller
// calls Lock once and waits for at most ten seconds. A timeout does not count as a failed call.
// "late" is the longest delay between a timeout and the return of Lock. "unlock" is the slowest
// unlock. "last answer" is the time until all calls of Lock had returned.
//
// In h and i, the row "redsync" is a hand-written middleware, and "all features" adds join, replay
// and a request quota to redislock. Every request has a new Idempotency-Key.
//
// Commands are counted in two ways. "sent" counts the commands on the connections of the clients.
// "all" comes from INFO commandstats, so it includes the commands in scripts. Both exclude the
// commands that set up a connection. Both also exclude PING, because clients send it per
// connection and not per lock.
//
// The flag -pairs replaces the scenarios with a paired comparison on distinct keys, for machines
// on which separate runs differ too much. All peers run in one process, in rounds of one 60 ms
// slice for each peer, with 1, 8 and 64 goroutines. The table shows the median rate and CPU time
// per lock. A "÷" column is the median ratio to that peer's rate in the same round, or a dash if
// -only excludes that peer. "slices" counts the slices without a failed call; only those are used.
package main
