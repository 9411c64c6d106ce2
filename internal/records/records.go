// Package records preserves the released signature of redislock.Locker.Records, whose
// result type has this import path. The contract is in middleware/records.
package records

import "github.com/reqlock/reqlock/middleware/records"

// A Store is interchangeable with the public [records.Store].
type Store interface{ records.Store }

// A Reclaimer is the public [records.Reclaimer], for a file that imports this package.
type Reclaimer = records.Reclaimer
