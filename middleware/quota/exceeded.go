package quota

import (
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/reqlock/reqlock/internal/reservations"
)

// ErrExceeded matches every [ExceededError].
var ErrExceeded = errors.New("quota: a limit is exceeded")

// An ExceededError reports that a reservation would exceed a limit.
type ExceededError struct {
	Account Account // the owner of the limit
	Limit   Limit   // the exceeded limit with the longest wait
	Left    int64   // the quota left under that limit

	// RetryAfter is the time until the reservation fits, if nothing else is used meanwhile.
	// It is 0 if the time depends on when running requests end.
	RetryAfter time.Duration

	held bool // running requests have reserved the missing quota
}

// Never is the RetryAfter of a reservation that is larger than the limit.
const Never = reservations.Never

func (e *ExceededError) Error() string {
	return inScope(fmt.Sprintf("%v: %s", ErrExceeded, e.Limit.words()), e.Account.Scope)
}

// Is reports whether target is [ErrExceeded].
func (e *ExceededError) Is(target error) bool { return target == ErrExceeded }

// wait orders rejections by the time for which they will last.
func (e *ExceededError) wait() time.Duration {
	switch {
	case e.RetryAfter == Never:
		return math.MaxInt64
	case e.held:
		return 0
	}
	return e.RetryAfter
}

// exceeded returns the rejection in the store's reply, or nil.
func (p *part) exceeded() *ExceededError {
	if p.err != nil || p.reply.Denied < 0 {
		return nil
	}
	l := p.limits[p.reply.Denied]
	e := &ExceededError{
		Account: p.account, Limit: l, Left: l.left(p.reply.Standings[p.reply.Denied]),
		RetryAfter: p.reply.Wait, held: p.reply.Held,
	}
	if e.held && l.isBudget() {
		e.RetryAfter = 0 // not the end of the month
	}
	return e
}

// failure returns the longest rejection of the parts, or else their first error.
func failure(parts []part) (err error) {
	var longest *ExceededError
	for i := range parts {
		if e := parts[i].exceeded(); e != nil && (longest == nil || e.wait() > longest.wait()) {
			longest = e
		}
		if err == nil {
			err = parts[i].err
		}
	}
	if longest != nil {
		return longest
	}
	return err
}
