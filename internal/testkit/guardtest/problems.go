package guardtest

import (
	"strings"

	"github.com/reqlock/reqlock/middleware/lock"
)

// Problems returns "feature/cause" for each [lock.Unprotected] so far, separated by spaces.
func (e *Events) Problems() string {
	var problems []string
	for _, event := range Of[lock.Unprotected](e) {
		problems = append(problems, event.Feature+"/"+event.Cause)
	}
	return strings.Join(problems, " ")
}
