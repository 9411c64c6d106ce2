// Package reqlock makes concurrent and duplicate HTTP requests safe across all pods of a service.
// This package has no API. A service needs one package from each of the first three groups.
//
// An adapter for the router:
//
//   - [github.com/reqlock/reqlock/ginlock] for gin
//   - [github.com/reqlock/reqlock/httplock] for net/http, chi and echo
//
// A function that derives the lock key from a request:
//
//   - [github.com/reqlock/reqlock/keyfuncs]
//
// A Locker, which stores the locks:
//
//   - [github.com/reqlock/reqlock/middleware/redsynclock] for a simple lock in Redis
//   - [github.com/reqlock/reqlock/middleware/redislock] for busy keys and streaming
//   - [github.com/reqlock/reqlock/middleware/pglock] for PostgreSQL
//   - [github.com/reqlock/reqlock/middleware/zklock] for ZooKeeper
//   - [github.com/reqlock/reqlock/middleware/memlock] for one process and for tests
//
// A lock only orders requests. To remove duplicates as well, start with
// [github.com/reqlock/reqlock/middleware/preset], which builds complete guards for chats, payments,
// double clicks and webhooks. [How it works] explains what happens to a request, and the [manual]
// lists all pages.
//
// [How it works]: https://github.com/reqlock/reqlock/blob/main/docs/how-it-works.md
// [manual]: https://github.com/reqlock/reqlock/blob/main/docs/README.md
package reqlock
