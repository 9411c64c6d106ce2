package lockcore_test

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware/lock"
)

const (
	ms = time.Millisecond

	// A lease with the default TTL ends at validity, and is first renewed at renewal.
	validity = 9898 * ms
	renewal  = 3350 * ms

	pollInterval = 100 * ms
)

var errStore = errors.New("the store has failed")

// A reply is the scripted result of one call.
type reply struct {
	after   time.Duration
	err     error
	arrived bool // whether the call returns this reply even if its context has ended
}

var (
	success = reply{}
	failure = reply{err: errStore}
	busy    = reply{err: lock.ErrBusy}
	silence = reply{after: time.Hour}
)

// replies lists the replies to the calls of each method. The last one of a list repeats. A method
// without a list succeeds immediately.
type replies map[string][]reply

// A script is a Backend that gives scripted replies, and records its calls. It needs a bubble.
type script struct {
	replies   replies
	start     time.Time
	events    guardtest.Events
	holder    string        // the result of Holder
	downUntil time.Duration // the time at which the circuit breaker closes
	stopAt    time.Duration // the time from which Interrupted returns true, or 0

	mu     sync.Mutex
	times  map[string][]time.Duration
	claims map[string][]lockcore.Claim
}

func newScript(r replies) *script {
	return &script{replies: r, start: time.Now(), times: make(map[string][]time.Duration), claims: make(map[string][]lockcore.Claim)}
}

// open returns a Locker on backend, which is s or embeds s.
func (s *script) open(t *testing.T, backend lockcore.Backend) *lockcore.Locker {
	l := lockcore.New(backend, lockcore.Config{Observer: s.events.Observe})
	t.Cleanup(l.Close)
	return l
}

func hold(t *testing.T, l lock.Locker, o lock.Options) lock.Lease {
	t.Helper()
	lease, err := l.Acquire(t.Context(), "key", o)
	require.NoError(t, err)
	return lease
}

// endOf waits for at most a minute until the context of lease ends, and returns the time.
func (s *script) endOf(lease lock.Lease) time.Duration {
	base.Sleep(lease.Context(), time.Minute-s.now())
	return s.now()
}

func (s *script) now() time.Duration { return time.Since(s.start) }

func (s *script) timesOf(method string) []time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.times[method])
}

func (s *script) claimsOf(method string) []lockcore.Claim {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.claims[method])
}

// record returns the number of calls of method, including this one.
func (s *script) record(method string, c lockcore.Claim) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.times[method] = append(s.times[method], s.now())
	s.claims[method] = append(s.claims[method], c)
	return len(s.times[method])
}

func (s *script) call(ctx context.Context, method string, c lockcore.Claim) error {
	calls, r := s.record(method, c), success
	if list := s.replies[method]; len(list) > 0 {
		r = list[min(calls, len(list))-1]
	}
	if r.arrived {
		ctx = context.WithoutCancel(ctx)
	}
	if r.after > 0 {
		base.Sleep(ctx, r.after)
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return r.err
}

func (s *script) Acquire(ctx context.Context, c lockcore.Claim) (uint64, error) {
	return 7, s.call(ctx, "Acquire", c)
}

func (s *script) Wait(ctx context.Context, _ string, _ int, last time.Time) {
	base.Sleep(ctx, pollInterval-time.Since(last))
}

func (s *script) Extend(ctx context.Context, c lockcore.Claim) error {
	if lockcore.IsPatient(ctx) {
		s.record("patient start", c)
		defer s.record("patient end", c)
	}
	return s.call(ctx, "Extend", c)
}

func (s *script) Release(ctx context.Context, c lockcore.Claim) error {
	return s.call(ctx, "Release", c)
}

func (s *script) Holder(ctx context.Context, key string) (string, error) {
	return s.holder, s.call(ctx, "Holder", lockcore.Claim{Key: key})
}

func (s *script) Interrupt(ctx context.Context, key, token string) error {
	return s.call(ctx, "Interrupt", lockcore.Claim{Key: key, Token: token})
}

func (s *script) Interrupted(ctx context.Context, c lockcore.Claim) (bool, error) {
	return s.stopAt > 0 && s.now() >= s.stopAt, s.call(ctx, "Interrupted", c)
}

func (s *script) Err() error {
	if len(s.timesOf("Acquire")) > 0 && s.now() < s.downUntil {
		return errStore
	}
	return nil
}

// A sessionScript is a SessionBackend whose sessions last three seconds.
type sessionScript struct{ *script }

func (sessionScript) TTL() time.Duration { return 3 * time.Second }

func (s sessionScript) Abandon(c lockcore.Claim) { s.record("Abandon", c) }

// A fairScript is a FairBackend.
type fairScript struct{ *script }

func (s fairScript) Reserve(ctx context.Context, c lockcore.Claim) bool {
	return s.call(ctx, "Reserve", c) == nil
}

func (s fairScript) Unreserve(ctx context.Context, key string, ticket lockcore.Ticket) error {
	return s.call(ctx, "Unreserve", lockcore.Claim{Key: key, Ticket: ticket})
}
