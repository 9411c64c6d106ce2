// Package leaks tests that nothing reaches another user behind unsafe timeout middleware, on real
// routers and on each version of HTTP.
//
// It is a separate module, because it needs an older gin-contrib/timeout than internal/e2e. Most of
// its tests do not run under the race detector, because unsafe middleware races with its router even
// without a guard.
package leaks
