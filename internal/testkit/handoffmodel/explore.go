package handoffmodel

// Result is the outcome of an exploration.
type Result struct {
	States, Steps int
	Violation     *Violation // nil: every property holds
}

// Violation is a violated property and a shortest trace that leads to the violation.
type Violation struct {
	Property Property
	Trace    []Step
	// Rest lists the steps that follow Trace if no more faults occur. For NotServed, these steps
	// end too early or form a cycle.
	Rest []Step
}

// Explore visits every reachable State in a deterministic breadth-first order. It stops at the
// first violation.
func Explore(cfg Config) Result {
	e := &explorer{cfg: &cfg, numbers: map[State]int32{}}
	e.add(start(e.cfg).State, origin{})

	for number := int32(0); len(e.found) > 0 && e.violation == nil; {
		level := e.found
		e.found = nil
		for i := range level {
			e.expand(&world{cfg: e.cfg, State: level[i]}, number)
			number++
		}
	}

	if e.violation == nil {
		e.checkServed()
	}
	return Result{States: len(e.origins), Steps: e.taken, Violation: e.violation}
}

// explorer numbers States in the order in which it finds them.
type explorer struct {
	cfg        *Config
	numbers    map[State]int32
	origins    []origin // by number: the step that first reached the State
	successors []int32  // by number: the next State if no more faults occur
	found      []State  // States that are not yet expanded

	taken     int // number of steps taken
	violation *Violation
}

// origin identifies a State and one of its possible steps.
type origin struct {
	number int32
	choice int32
}

// Special values in successors.
const (
	served int32 = -1 // nothing is left to be done
	stuck  int32 = -2 // no guaranteed step is possible
)

// add returns the number of a State, and whether it is new.
func (e *explorer) add(s State, from origin) (number int32, isNew bool) {
	if number, ok := e.numbers[s]; ok {
		return number, false
	}
	number = int32(len(e.origins))
	e.numbers[s] = number
	e.origins = append(e.origins, from)
	e.found = append(e.found, s)
	return number, true
}

// expand takes every step that is possible in a State.
func (e *explorer) expand(w *world, number int32) {
	successor, by, choice := stuck, lastGuaranteed+1, int32(0)
	w.steps(func(s Step, n *world) {
		to, isNew := e.add(n.State, origin{number, choice})
		if (isNew || n.violated != "") && e.violation == nil {
			if p := n.broken(); p != "" {
				e.violation = &Violation{Property: p, Trace: append(e.trace(number), s)}
			}
		}

		if s.Kind < by {
			successor, by = to, s.Kind
		}
		choice++
	})

	if w.served() {
		successor = served
	}
	e.successors = append(e.successors, successor)
	e.taken += int(choice)
}

// checkServed checks that the successors of every State lead to a State in which all callers are
// served. It follows each path only until the path joins one that was already checked.
func (e *explorer) checkServed() {
	type mark uint8
	const (
		passed mark = iota + 1 // on the current path
		good
	)

	marks := make([]mark, len(e.successors))
	for first := range int32(len(e.successors)) {
		at := first
		for at >= 0 && marks[at] == 0 {
			marks[at] = passed
			at = e.successors[at]
		}
		if at == stuck || at >= 0 && marks[at] == passed {
			e.violation = &Violation{Property: NotServed, Trace: e.trace(first), Rest: e.rest(first)}
			return
		}

		for at = first; at >= 0 && marks[at] == passed; at = e.successors[at] {
			marks[at] = good
		}
	}
}
