// Package builtin distinguishes the Lockers of this module from an application's own Lockers and
// wrappers. It compares exact types, because a wrapper inherits a marker method from the Locker that
// it embeds, and calling that method panics if the embedded Locker is nil.
//
// Package lock imports this package, so Lockers have the type any here.
package builtin

import (
	"reflect"
	"sync"
)

// lockers has one reflect.Type as a key for each marked type.
var lockers sync.Map

// Mark declares that an Acquire of the Locker type L never waits for a holder if its Wait is 0.
// Call Mark in an init function.
func Mark[L any]() { lockers.Store(reflect.TypeFor[L](), true) }

// Is reports whether the type of locker is marked.
func Is(locker any) bool {
	_, marked := lockers.Load(reflect.TypeOf(locker))
	return marked
}
