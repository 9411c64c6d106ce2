package recordstest

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/records"
)

// A toy is a Store with an optional, named fault.
type toy struct {
	fault string

	mu       sync.Mutex
	all      map[records.ID]*toyRecord
	claiming int // number of running Claim calls
	peak     int // highest value of claiming since it was 0
}

type toyRecord struct {
	records.Record
	until time.Time
}

func (s *toy) has(fault string) bool { return s.fault == fault }

func (s *toy) name(id records.ID) records.ID {
	switch {
	case s.has("mixes keys"):
		id.Key = ""
	case s.has("mixes names"):
		id.Name = ""
	}
	return id
}

func (s *toy) find(id records.ID) *toyRecord {
	r := s.all[s.name(id)]
	if r != nil && time.Now().After(r.until) && !s.has("never expires") {
		return nil
	}
	return r
}

func (s *toy) put(id records.ID, fence uint64, data string, keep time.Duration) {
	if s.has("ends at a zero byte") {
		data = data[:min(len(data), 1)]
	}
	s.all[s.name(id)] = &toyRecord{records.Record{Fence: fence, Data: data}, time.Now().Add(keep)}
}

func (s *toy) Get(_ context.Context, id records.ID) (*records.Record, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	r := s.find(id)
	switch {
	case r == nil && s.has("miss is an error"):
		return nil, fmt.Errorf("no such record")
	case r == nil, r.Fence != 0 && s.has("claims are not seen"):
		return nil, nil
	}
	return &r.Record, nil
}

func (s *toy) Claim(_ context.Context, id records.ID, c records.Claim) (*records.Record, error) {
	s.mu.Lock()
	r := s.find(id)
	s.claiming++
	s.peak = max(s.peak, s.claiming)
	if s.has("accepts concurrent claims") || s.has("splits votes") {
		s.mu.Unlock()
		time.Sleep(10 * time.Millisecond)
		s.mu.Lock()
	}
	defer s.mu.Unlock()
	defer s.leave()

	switch {
	case r == nil && s.peak > 1 && s.has("splits votes"):
		return &records.Record{Fence: c.Fence + 1}, nil
	case r == nil:
	case r.Fence == c.Fence && !s.has("refuses a repeated claim"):
	case r.Fence == 0 && c.Over && s.has("claims written records"):
	case c.Over && r.Fence != 0 && (r.Fence < c.Fence || s.has("lower fence takes over")) && !s.has("never takes over"):
	case s.has("last claim wins") && r.Fence != 0:
	default:
		return &r.Record, nil
	}

	s.put(id, c.Fence, c.Data, c.Keep)
	return nil, nil
}

func (s *toy) Reclaim(ctx context.Context, id records.ID, c records.Claim) (*records.Record, error) {
	s.mu.Lock()
	if r := s.find(id); r != nil && r.Fence == 0 && (r.Data == c.Data || s.has("reclaims any record")) {
		delete(s.all, s.name(id))
	}
	s.mu.Unlock()
	return s.Claim(ctx, id, c)
}

func (s *toy) leave() {
	if s.claiming--; s.claiming == 0 {
		s.peak = 0
	}
}

func (s *toy) Write(_ context.Context, id records.ID, fence uint64, data string, keep time.Duration) (bool, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	r := s.find(id)
	switch {
	case r != nil && r.Fence == fence && s.has("claims are not written"):
		return true, nil
	case r == nil && !s.has("writes claims only"):
	case r == nil:
		return false, nil
	case r.Fence == fence:
	case r.Fence == 0 && r.Data == data && !s.has("writes once"):
		return true, nil
	case s.has("write ignores the fence") && r.Fence != 0, s.has("overwrites records") && r.Fence == 0:
	default:
		return false, nil
	}

	if r != nil && s.has("lasts as long as the claim") {
		keep = time.Until(r.until)
	}
	s.put(id, 0, data, keep)
	return true, nil
}

func (s *toy) Drop(_ context.Context, id records.ID, fence uint64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	r := s.find(id)
	if r != nil && !s.has("drops nothing") && (r.Fence == fence || s.has("drops any claim") && r.Fence != 0 || s.has("drops written records") && r.Fence == 0) {
		delete(s.all, s.name(id))
	}
	return nil
}

func TestSuiteFindsFaults(t *testing.T) {
	Run(t, func(*testing.T) records.Store { return newToy("") })

	covered := make(map[string]bool)
	for fault, found := range map[string]string{
		"miss is an error":          "MissingRecord",
		"claims are not seen":       "ClaimIsVisible",
		"last claim wins":           "SecondClaimIsRefused",
		"refuses a repeated claim":  "ClaimIsIdempotent",
		"never takes over":          "Takeover",
		"lower fence takes over":    "Takeover",
		"claims written records":    "Takeover",
		"claims are not written":    "OwnerWrites",
		"writes once":               "WriteIsIdempotent",
		"write ignores the fence":   "StaleOwnerCannotWrite",
		"overwrites records":        "WrittenRecordIsFinal",
		"drops written records":     "WrittenRecordIsFinal",
		"writes claims only":        "WriteWithoutClaim",
		"drops nothing":             "OwnerDrops",
		"drops any claim":           "DropChecksFence",
		"reclaims any record":       "Reclaim",
		"never expires":             "RecordExpires",
		"ends at a zero byte":       "BinaryData",
		"mixes keys":                "DistinctIDs",
		"mixes names":               "DistinctIDs",
		"accepts concurrent claims": "AtMostOneClaimWins",

		"lasts as long as the claim": "WriteSetsLifetime",
		"splits votes":               "ExactlyOneClaimWins",
	} {
		covered[found] = true
		failed := false
		for _, o := range obligations {
			if o.name == found {
				synctest.Test(t, func(t *testing.T) { failed = fails(t, o, newToy(fault)) })
			}
		}
		require.True(t, failed, "%s: %s", found, fault)
	}

	for _, o := range obligations {
		require.True(t, covered[o.name], "no fault shows that %q can fail", o.name)
	}
}

func TestQuorumMaySplitVotes(t *testing.T) {
	RunQuorum(t, func(*testing.T) records.Store { return newToy("splits votes") })
}

func newToy(fault string) *toy { return &toy{fault: fault, all: make(map[records.ID]*toyRecord)} }

// A failureRecorder is a testing.TB that records a failure instead of reporting it.
type failureRecorder struct {
	testing.TB
	failed bool
}

func (rec *failureRecorder) Errorf(string, ...any) { rec.failed = true }
func (rec *failureRecorder) FailNow()              { rec.failed = true; runtime.Goexit() }
func (rec *failureRecorder) Helper()               {}

func fails(t *testing.T, o obligation, s records.Store) bool {
	rec := &failureRecorder{TB: t}
	done := make(chan struct{})
	go func() {
		defer close(done)
		o.check(rec, subject{s, records.ID{Key: "key", Name: "name"}})
	}()
	<-done
	return rec.failed
}
