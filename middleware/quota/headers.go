package quota

import (
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/reqlock/reqlock/internal/reservations"
)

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
	policies, lefts := make([]string, len(limits)), make([]string, len(limits))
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
