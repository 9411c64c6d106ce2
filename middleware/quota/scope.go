package quota

import (
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"slices"

	"github.com/reqlock/reqlock/keyfuncs"
)

// A Scope is one level of a [Budget], such as users, teams or the whole service. Its functions
// are called concurrently, at most once for each request.
type Scope struct {
	// Name separates the scope's counters from those of other scopes, and appears in rejections
	// and metrics. It has up to 64 ASCII letters, digits, "-" and "_". The empty name selects
	// the counters of [New].
	Name string

	// Subject returns the owner of the quota. Use [keyfuncs.Const] for the whole service. Subject
	// is not called for a request without limits in this scope.
	Subject keyfuncs.Func

	// Limits returns the limits of a request; an empty list means unlimited. If a limit is
	// invalid, the request gets 500.
	Limits func(*http.Request) []Limit
}

// An Account is a subject in a scope. User "42" and team "42" are different accounts.
type Account struct{ Scope, Subject string }

var scopeName = regexp.MustCompile(`^[\w-]{0,64}$`)

func checkScopes(scopes []Scope) error {
	if len(scopes) == 0 {
		return errors.New("there are no scopes")
	}
	var errs []error
	for i, s := range scopes {
		check := func(wrong bool, problem string) {
			if wrong {
				errs = append(errs, errors.New(inScope(problem, s.Name)))
			}
		}
		check(!scopeName.MatchString(s.Name), `the name must have at most 64 ASCII letters, digits, "-" and "_"`)
		check(indexOf(scopes, s.Name) < i, "the name is used twice")
		check(s.Subject == nil, "the subject function is nil")
		check(s.Limits == nil, "the limits function is nil")
	}
	return errors.Join(errs...)
}

func indexOf(scopes []Scope, name string) int {
	return slices.IndexFunc(scopes, func(s Scope) bool { return s.Name == name })
}

// inScope adds the name of a scope to a message.
func inScope(message, scope string) string {
	if scope == "" {
		return message
	}
	return message + " (scope " + scope + ")"
}

// checkAccount returns an error if the account or one of its limits is invalid.
func (b *Budget) checkAccount(a Account, limits ...Limit) error {
	switch {
	case indexOf(b.scopes, a.Scope) < 0:
		return fmt.Errorf("quota: the Budget has no scope %q", a.Scope)
	case a.Subject == "":
		return errors.New(inScope("quota: the subject is empty", a.Scope))
	}
	return checkLimits(limits)
}

// isPublic reports whether a client may see the figures of its account a.
func (b *Budget) isPublic(a Account) bool { return indexOf(b.scopes, a.Scope) == b.publicScope }
