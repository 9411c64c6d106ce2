//go:build full

package quota_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"net/http"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

// A pod is a process that runs internal/testkit/testpod.
type pod struct {
	*proctest.Process
	t      *testing.T
	url    string
	client *http.Client
}

// startPod starts a pod with limits in the syntax of internal/testkit/testpod. Its leases are long
// enough to survive a busy machine.
func startPod(t *testing.T, server *redistest.Server, limits string) *pod {
	t.Helper()
	bin := proctest.Build(t, "github.com/reqlock/reqlock/internal/testkit/testpod")
	p := &pod{t: t, client: &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 100}}}
	t.Cleanup(p.client.CloseIdleConnections)
	p.Process = proctest.Start(t, exec.Command(bin, "-redis", server.Addr(), "-ttl", "1m", "-limits", limits))
	_, addr, _ := strings.Cut(p.WaitFor("listening "), " ")
	p.url = "http://" + addr
	return p
}

// A spend describes a request: its duration, and the tokens that it reserves and settles.
type spend struct {
	work             time.Duration
	reserved, tokens int64
}

// begin sends a request of the user u, and returns when its response has begun.
func (p *pod) begin(ctx context.Context, s spend) (*http.Response, error) {
	url := fmt.Sprintf("%s/%s?work=%s&reserve=%d&spend=%d", p.url, rand.Text(), s.work, s.reserved, s.tokens)
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, url, nil)
	if err != nil {
		return nil, err
	}
	r.Header.Set("X-User", "u")
	return p.client.Do(r)
}

func (p *pod) post(s spend) answer {
	return answer{sitetest.Read(p.begin(p.t.Context(), s))}
}

// quotaKey returns the Redis key of a user's counters.
func quotaKey(user string) string { return "reqlock:{" + user + "}:quota" }

// A stored is a snapshot of a user's counters for one limit with a Duration window. Times are Unix
// milliseconds. See reservation.lua.
type stored struct {
	now                               int64
	start, spent, startBefore, before int64
	held                              int64
}

var readStored = redis.NewScript(`
local t = redis.call('TIME')
local now = t[1] * 1000 + math.floor(t[2] / 1000)
return {now, redis.call('HGET', KEYS[1], ARGV[1]) or '0 0 0 0', redis.call('ZCOUNT', KEYS[1] .. ':held', now, '+inf')}`)

func readLimit(ctx context.Context, rdb redis.Scripter, user, limit string) (s stored, err error) {
	fields, err := readStored.Run(ctx, rdb, []string{quotaKey(user)}, limit).Slice()
	if err != nil {
		return s, err
	}
	s.now, s.held = fields[0].(int64), fields[2].(int64)
	_, err = fmt.Sscan(fields[1].(string), &s.start, &s.spent, &s.startBefore, &s.before)
	return s, err
}

// counts returns the usage in the sliding window, computed from the two buckets.
func (s stored) counts(length int64) int64 {
	window := s.now - s.now%length
	switch window - s.start {
	case 0:
		return s.spent + faded(s.before, length, s.now-window)
	case length:
		return faded(s.spent, length, s.now-window)
	default:
		return 0
	}
}

// faded returns the part of the previous window's usage n that still counts, elapsed milliseconds
// after that window ended.
func faded(n, length, elapsed int64) int64 {
	return (2*n*(length-elapsed) + length - 1) / (2 * length) // rounded to the nearest
}

// heldBy counts the reservations that have not lapsed.
func heldBy(t *testing.T, server *redistest.Server, user string) int64 {
	t.Helper()
	s, err := readLimit(t.Context(), server.Client(), user, "none")
	require.NoError(t, err)
	return s.held
}
