package main

import (
	"slices"

	"github.com/reqlock/reqlock/middleware/agent"
)

// withoutRejected omits what has made the provider reject a prompt. Otherwise it would reject all later ones.
func withoutRejected(turns []agent.Turn) (kept []agent.Turn) {
	filtered := 0 // rejections since the latest answer; after two, the cause is probably in an older turn
	for _, turn := range turns {
		failure, ok := turn.(*agent.Failure)
		switch {
		case is[*agent.Answer](turn):
			filtered = 0
			kept = append(kept, turn)
		case !ok:
			kept = append(kept, turn)
		case failure.Code == codeOverflow, failure.Code == codeFiltered && filtered >= 2:
			kept = newerHalf(kept)
		case failure.Code == codeFiltered:
			filtered++
			kept = withoutNewText(kept)
		}
	}
	return kept
}

// newerHalf also keeps the message to which the first remaining answer belongs.
func newerHalf(turns []agent.Turn) []agent.Turn {
	half := (len(turns) + 1) / 2
	if half == len(turns) || is[*agent.Message](turns[half]) {
		return turns[half:]
	}
	for _, turn := range slices.Backward(turns[:half]) {
		if is[*agent.Message](turn) && half > 1 {
			return append([]agent.Turn{turn}, turns[half:]...)
		}
	}
	return nil
}

// withoutNewText omits the latest answer's results, and the messages behind it. A Stop stays.
func withoutNewText(turns []agent.Turn) []agent.Turn {
	end := len(turns)
	for end > 0 && !is[*agent.Answer](turns[end-1]) {
		end--
	}
	if end > 0 {
		calls := turns[end-1].(*agent.Answer).Calls
		for i := range calls {
			calls[i].Result = "(The result is withheld. The call's state is: " + string(calls[i].State) + ".)"
		}
	}
	return append(turns[:end], slices.DeleteFunc(turns[end:], is[*agent.Message])...)
}

func is[T agent.Turn](turn agent.Turn) bool {
	_, ok := turn.(T)
	return ok
}
