package testkit

import "time"

// LongTimeout is the time in which an event must happen, even on a busy machine. It is also the
// Locker timeout for a store that is itself slow on such a machine, like PostgreSQL and ZooKeeper.
const LongTimeout = 20 * time.Second
