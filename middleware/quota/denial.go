package quota

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/reqlock/reqlock/internal/reservations"
	"github.com/reqlock/reqlock/middleware"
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

	held       bool // running requests have reserved the missing quota
	longPrompt bool // see reservations.ErrLongPrompt
}

// Never is the RetryAfter of a reservation that is larger than the limit.
const Never = reservations.Never

func (e *ExceededError) Error() string {
	return inScope(fmt.Sprintf("%v: %s", ErrExceeded, e.Limit.words()), e.Account.Scope)
}

// Is reports whether target is [ErrExceeded].
func (e *ExceededError) Is(target error) bool {
	return target == ErrExceeded || (e.longPrompt && target == reservations.ErrLongPrompt)
}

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

// maxRetryAfter is the longest wait that a [middleware.Denial] asks a client to retry after.
const maxRetryAfter = 59 * time.Second

// denied converts an [ExceededError] into the response for the client.
func (p *plan) denied(err error) error {
	e, ok := errors.AsType[*ExceededError](err)
	if !ok {
		return err
	}
	d := middleware.Denial{Reason: middleware.RateLimited, RetryAfter: max(e.RetryAfter, 0), Header: make(http.Header), Err: e, Scope: e.Account.Scope}
	if p.budget.isPublic(e.Account) {
		p.setDenialHeaders(d.Header, e)
	}
	d.Detail = inScope(p.detail(e), d.Scope)
	switch {
	case e.RetryAfter == Never, e.Limit.isBudget() && !e.held:
		d.Reason = middleware.InsufficientQuota
	case e.RetryAfter > maxRetryAfter:
		d.Header.Set("X-Should-Retry", "false")
	}
	return &middleware.DeniedError{Denial: d}
}

// publicStandings returns the limits that the client may see, with their usage. If the request
// was rejected, the usage excludes it, also in the parts that accepted it.
func (p *plan) publicStandings(rejected bool) (limits []Limit, standings []reservations.Standing) {
	for _, pt := range p.parts {
		if !p.budget.isPublic(pt.account) {
			continue
		}

		excludeRequest := rejected && pt.reply.Denied < 0
		for i, standing := range pt.reply.Standings {
			if excludeRequest && pt.limits[i].kind == reservations.Tokens {
				standing.Spent -= pt.amount(p.reserved())
			} else if excludeRequest {
				standing.Spent--
			}
			limits = append(limits, pt.limits[i])
			standings = append(standings, standing)
		}
	}
	return limits, standings
}

// setDenialHeaders makes the headers agree with Retry-After. A sliding window has room for the
// request long before it is empty, so an exhausted limit reports the time of the retry.
func (p *plan) setDenialHeaders(h http.Header, e *ExceededError) {
	limits, standings := p.publicStandings(true)
	for i, l := range limits {
		if e.RetryAfter != Never && (l == e.Limit || l.left(standings[i]) == 0) {
			standings[i].Reset = min(standings[i].Reset, cmp.Or(e.RetryAfter, time.Second))
		}
	}
	setHeaders(h, limits, standings)
}

// detail explains the rejection to the client.
func (p *plan) detail(e *ExceededError) string {
	l := e.Limit
	ofUsage := l.kind == reservations.Tokens
	needed := p.reserved().under(l)

	problem := "the limit is reached"
	available := e.Left
	need := fmt.Sprintf("the request needs up to %s, with %s left", l.format(needed), l.format(e.Left))
	switch {
	case e.RetryAfter == Never:
		problem = "the request exceeds the limit"
		available = l.n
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
	if !p.budget.isPublic(e.Account) {
		return problem
	}

	detail := problem + ": " + l.words()
	if !ofUsage || available == 0 {
		return detail
	}

	detail += "; " + need
	prompt := bill{}.plus(Usage{Input: p.estimate.Input}, p.price).under(l)
	if prompt < available && prompt < needed {
		detail += "; ask for a shorter answer (max_tokens)"
	}
	return detail
}

// setHeaders describes the limits and what is left of them. It follows
// draft-ietf-httpapi-ratelimit-headers-09, in lists of Structured Fields (RFC 9651),
//
//	RateLimit-Policy: "requests-per-minute";q=60;w=60, "tokens-per-month";q=1000000;qu="tokens"
//	RateLimit: "requests-per-minute";r=59;t=60, "tokens-per-month";r=998000;t=1814400
//
// and sets OpenAI's headers for the request limit and the token limit with the smallest share left:
//
//	x-ratelimit-limit-requests: 60
//	x-ratelimit-remaining-requests: 59
//	x-ratelimit-reset-requests: 1m0s
func setHeaders(h http.Header, limits []Limit, stands []reservations.Standing) {
	if len(limits) == 0 {
		return
	}

	policies := make([]string, len(limits))
	lefts := make([]string, len(limits))
	tightest := make(map[reservations.Kind]int)
	for i, l := range limits {
		policies[i] = l.policy()
		lefts[i] = fmt.Sprintf("%q;r=%d", l.name(), l.left(stands[i]))
		if l.kind != reservations.Slots {
			lefts[i] += fmt.Sprintf(";t=%d", seconds(stands[i].Reset))
		}
		if l.money || l.kind == reservations.Slots {
			continue // OpenAI has no header for these
		}
		if t, ok := tightest[l.kind]; !ok || l.part(stands[i]) < limits[t].part(stands[t]) {
			tightest[l.kind] = i
		}
	}

	h.Set("Ratelimit-Policy", strings.Join(policies, ", "))
	h.Set("Ratelimit", strings.Join(lefts, ", "))
	for _, i := range tightest {
		l := limits[i]
		h.Set("X-Ratelimit-Limit-"+l.unit(), strconv.FormatInt(l.n, 10))
		h.Set("X-Ratelimit-Remaining-"+l.unit(), strconv.FormatInt(l.left(stands[i]), 10))
		h.Set("X-Ratelimit-Reset-"+l.unit(), roundUp(stands[i].Reset, time.Millisecond).String())
	}
}

// policy returns l as an item of RateLimit-Policy. It omits the length of a calendar window,
// because that length varies.
func (l Limit) policy() string {
	item := fmt.Sprintf("%q;q=%d", l.name(), l.n)
	switch {
	case l.money:
		item += `;qu="micros"`
	case l.kind == reservations.Tokens:
		item += `;qu="tokens"`
	case l.kind == reservations.Slots:
		item += `;qu="concurrent-requests"`
	}
	if l.window.length > 0 {
		item += fmt.Sprintf(";w=%d", seconds(l.window.length))
	}
	return item
}

func (l Limit) left(s reservations.Standing) int64 { return max(l.n-s.Spent, 0) }

// part returns the share of l that is left, from 0 to 1.
func (l Limit) part(s reservations.Standing) float64 {
	return float64(l.left(s)) / float64(max(l.n, 1))
}

func seconds(d time.Duration) int64 { return int64(roundUp(d, time.Second) / time.Second) }

// roundUp is used for waits, because a retry that arrives slightly early is rejected.
func roundUp(d, unit time.Duration) time.Duration { return (d + unit - 1) / unit * unit }
