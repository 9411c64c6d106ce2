package quota_test

import (
	"net/http"
	"regexp"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/quota"
)

// The test checks the exact values of both header families, for served and rejected requests.
func TestRateLimitHeaders(t *testing.T) {
	eachStore(t, func(t *testing.T, p setup) {
		p.limits = []quota.Limit{
			quota.Requests(2, time.Minute), quota.Requests(100, 90*time.Second), quota.Tokens(1000, 1500*time.Millisecond),
			quota.Tokens(50_000, quota.PerDay(nil)), quota.Tokens(1_000_000, quota.PerMonth(time.FixedZone("x", 60))), quota.Concurrent(3),
		}
		p.handler = said("10")
		s := serve(t, p)

		a := s.get(chat("20")) // reserves 22
		require.Equal(t, []string{
			`"requests-per-minute";q=2;w=60, "requests-per-90s";q=100;w=90, "tokens-per-1500ms";q=1000;qu="tokens";w=2, ` +
				`"tokens-per-day";q=50000;qu="tokens", "tokens-per-month";q=1000000;qu="tokens", "concurrent-requests";q=3;qu="concurrent-requests"`,
		}, a.Header["Ratelimit-Policy"])
		require.Regexp(t, regexp.MustCompile(`^"requests-per-minute";r=1;t=\d+, "requests-per-90s";r=99;t=\d+, "tokens-per-1500ms";r=978;t=[23], `+
			`"tokens-per-day";r=49978;t=\d+, "tokens-per-month";r=999978;t=\d+, "concurrent-requests";r=2$`), a.Header.Get("Ratelimit"))
		require.Equal(t, "2", a.Header.Get("X-Ratelimit-Limit-Requests"))
		require.Equal(t, "1", a.Header.Get("X-Ratelimit-Remaining-Requests"))
		require.Equal(t, "1000", a.Header.Get("X-Ratelimit-Limit-Tokens"))
		require.Equal(t, "978", a.Header.Get("X-Ratelimit-Remaining-Tokens"))
		for _, kind := range []string{"Requests", "Tokens"} {
			d, err := time.ParseDuration(a.Header.Get("X-Ratelimit-Reset-" + kind))
			require.NoError(t, err)
			require.Positive(t, d)
			require.Zero(t, d%time.Millisecond)
			require.LessOrEqual(t, d, 2*time.Minute)
		}

		require.Equal(t, http.StatusOK, s.get(chat("20")).StatusCode)
		a = s.get(chat("20"))
		requireDenied(t, a, middleware.RateLimited)
		require.Equal(t, "0", a.Header.Get("X-Ratelimit-Remaining-Requests"))
		require.Contains(t, a.Header.Get("Ratelimit"), `"requests-per-minute";r=0;t=`)
		require.Contains(t, a.Header.Get("Ratelimit"), `"concurrent-requests";r=3`)
		require.NotEmpty(t, a.Header.Get("Ratelimit-Policy"))
	})
}

func TestRequestAfterRetryAfterIsServed(t *testing.T) {
	eachStoreInABubble(t, func(t *testing.T, p setup) {
		p.limits = []quota.Limit{quota.Tokens(100, 2*time.Second)}
		p.handler = said("60")
		s := serve(t, p)

		for range 3 {
			require.Equal(t, http.StatusOK, s.get(chat("58")).StatusCode)
			a := s.get(chat("58"))
			requireDenied(t, a, middleware.RateLimited)

			after, err := time.ParseDuration(a.Header.Get("Retry-After-Ms") + "ms")
			require.NoError(t, err)
			time.Sleep(after - time.Millisecond)
			requireDenied(t, s.get(chat("58")), middleware.RateLimited)
			time.Sleep(time.Millisecond)
		}
	})
}

// If the wait is longer than clients accept, the response forbids an automatic retry.
func TestLongWaitDisablesClientRetries(t *testing.T) {
	p := setup{limits: []quota.Limit{quota.Requests(1, 100*24*time.Hour)}, handler: said("1")}
	s := serve(t, p)
	s.get()
	a := s.get()
	requireDenied(t, a, middleware.RateLimited)
	require.Equal(t, "60", a.Header.Get("Retry-After"))
	require.Equal(t, "false", a.Header.Get("X-Should-Retry"))
}

func TestRateLimitAgreesWithRetryAfter(t *testing.T) {
	exhausted := regexp.MustCompile(`;r=0;t=(\d+)`)
	eachStore(t, func(t *testing.T, p setup) {
		p.limits = []quota.Limit{quota.Requests(10, 20*time.Second), quota.Requests(10, 30*time.Second)}
		p.handler = said("1")
		s := serve(t, p)

		a := s.get()
		for a.StatusCode == http.StatusOK {
			a = s.get()
		}
		retryAfter, err := strconv.Atoi(a.Header.Get("Retry-After"))
		require.NoError(t, err)

		matches := exhausted.FindAllStringSubmatch(a.Header.Get("Ratelimit"), -1)
		require.NotEmpty(t, matches)
		for _, match := range matches {
			reset, _ := strconv.Atoi(match[1])
			require.LessOrEqual(t, reset, retryAfter)
		}
	})
}
