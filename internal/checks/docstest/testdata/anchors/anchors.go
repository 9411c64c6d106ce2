// Package anchors has one declaration of each kind that gets an anchor on pkg.go.dev.
//
// # Hand-off, in short
//
// A heading needs a paragraph after it.
package anchors

const Limit = 1

var ErrFull, errHidden error

// Run is a function.
//
// # Costs
//
// Its heading has a suffix.
func Run() {}

type Pool struct {
	Size int
	used int
}

func NewPool() *Pool { return nil }

// Take is a method.
//
// # Order
//
// Its heading has a suffix.
func (*Pool) Take() {}

func (*Pool) drain() {}

type State int

const Closed State = 0

type Taker interface{ Take() }
