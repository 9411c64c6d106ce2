// Package peers compares reqlock with other libraries. It is a separate module,
// so that users of reqlock do not depend on them.
//
// The program bench and the benchmarks produce the figures in docs/reference/benchmarks.md and README.md.
//
// Each TestHazard function shows one hazard of a plain redsync mutex, and checks
// that redislock avoids it. Package redsynclock covers the same situations in
// its own tests. If a test fails with a new version of redsync or go-redis,
// update docs/reference/comparison.md. Only the soak tier runs this module, and
// the slow tests need its build tag.
package peers
