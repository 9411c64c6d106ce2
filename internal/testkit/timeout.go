package testkit

import "time"

// LongTimeout is the Locker timeout for tests that are not about timeouts. With the
// default timeout, a Locker can mistake a busy machine for an outage.
const LongTimeout = 20 * time.Second
