package testkit

import "time"

// LongTimeout is the time in which an event must happen, even on a busy machine. It is also the
// Locker timeout for a ZooKeeper that has just started, and for a test that holds replies.
const LongTimeout = 20 * time.Second
