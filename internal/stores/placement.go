package stores

// A Placement is embedded in a feature, under an unexported alias. It lets a guard check that the
// feature's store reaches the same processes as the Locker.
type Placement int

// The places of a store.
const (
	Local  Placement = iota + 1 // the memory of this process
	Shared                      // a server that several processes use
)

func (p Placement) placed() Placement { return p }

// Placed is implemented by each feature that embeds a [Placement].
type Placed interface{ placed() Placement }

// PlacementOf returns the Placement that feature embeds, or 0.
func PlacementOf(feature any) Placement {
	if f, ok := feature.(Placed); ok {
		return f.placed()
	}
	return 0
}
