package quota

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/reqlock/reqlock/internal/reservations"
	"github.com/reqlock/reqlock/middleware"
)

// maxRetryAfter is the longest wait that a [middleware.Denial] asks a client to retry after.
const maxRetryAfter = 59 * time.Second

// denied converts an [ExceededError] into the response for the client.
func (s *spending) denied(err error) error {
	e, ok := errors.AsType[*ExceededError](err)
	if !ok {
		return err
	}
	d := middleware.Denial{Reason: middleware.RateLimited, RetryAfter: max(e.RetryAfter, 0), Header: make(http.Header), Err: e, Scope: e.Account.Scope}
	if s.budget.isPublic(e.Account) {
		s.setDenialHeaders(d.Header, e)
	}
	d.Detail = inScope(s.detail(e), d.Scope)
	switch {
	case e.RetryAfter == Never, e.Limit.isBudget() && !e.held:
		d.Reason = middleware.InsufficientQuota
	case e.RetryAfter > maxRetryAfter:
		d.Header.Set("X-Should-Retry", "false")
	}
	return &middleware.DeniedError{Denial: d}
}

// setDenialHeaders makes the headers agree with Retry-After. A sliding window has room for the
// request long before it is empty, so an exhausted limit reports the time of the retry.
func (s *spending) setDenialHeaders(h http.Header, e *ExceededError) {
	limits, standings := s.publicStandings(true)
	for i, l := range limits {
		if e.RetryAfter != Never && (l == e.Limit || l.left(standings[i]) == 0) {
			standings[i].Reset = min(standings[i].Reset, cmp.Or(e.RetryAfter, time.Second))
		}
	}
	setHeaders(h, limits, standings)
}

// detail explains the rejection to the client.
func (s *spending) detail(e *ExceededError) string {
	l := e.Limit
	ofUsage, needed := l.kind == reservations.Tokens, s.plan.reserved().under(l)
	problem, available := "the limit is reached", e.Left
	need := fmt.Sprintf("the request needs up to %s, with %s left", l.format(needed), l.format(e.Left))
	switch {
	case e.RetryAfter == Never:
		problem, available = "the request exceeds the limit", l.n
		need = "it needs up to " + l.format(needed)
		if !l.money {
			need += " tokens"
		}
	case e.held && l.kind != reservations.Slots:
		problem = "running requests have reserved the remaining quota"
	case l.money && available > 0:
		problem = "not enough of the budget is left"
	case ofUsage && available > 0:
		problem = "not enough tokens are left"
	}
	if !s.budget.isPublic(e.Account) {
		return problem
	}
	detail := problem + ": " + l.words()
	if !ofUsage || available == 0 {
		return detail
	}
	detail += "; " + need
	prompt := bill{}.plus(Usage{Input: s.plan.estimate.Input}, s.plan.price).under(l)
	if prompt < available && prompt < needed {
		detail += "; ask for a shorter answer (max_tokens)"
	}
	return detail
}
