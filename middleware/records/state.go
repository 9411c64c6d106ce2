package records

// A State describes an operation for an operator who repairs it.
type State string

// The states of an operation.
const (
	Absent         State = "absent"          // There is no record, so the next attempt runs.
	Running        State = "running"         // The record is claimed, and its key is held.
	OutcomeUnknown State = "outcome_unknown" // An attempt started, and ended without a result.
	Complete       State = "complete"        // An attempt or a repair has finished the operation.
)

// A StateError reports that a repair was refused, because the state is not [OutcomeUnknown].
type StateError struct{ State State }

func (e *StateError) Error() string {
	return "the record is " + string(e.State) + ", and only an unknown outcome can be repaired"
}
