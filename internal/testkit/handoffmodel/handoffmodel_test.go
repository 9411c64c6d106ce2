// The race detector makes exploring ten times slower, and the model has only one
// goroutine. These tests therefore run without it.
//go:build full && !race && !premerge

package handoffmodel_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	model "github.com/reqlock/reqlock/internal/testkit/handoffmodel"
)

// Sets of competing pods. Each pod has a TTL, a number of acquisitions and a number of local
// waiters.
var (
	twoPods          = []model.PodConfig{{TTL: 2, Acquisitions: 1}, {TTL: 2, Acquisitions: 1}}
	longTTLs         = []model.PodConfig{{TTL: 3, Acquisitions: 1}, {TTL: 3, Acquisitions: 1}}
	twoTTLs          = []model.PodConfig{{TTL: 3, Acquisitions: 1}, {TTL: 2, Acquisitions: 1}}
	reacquire        = []model.PodConfig{{TTL: 2, Acquisitions: 2}, {TTL: 2, Acquisitions: 1}} // A acquires twice
	threePods        = []model.PodConfig{{TTL: 2, Acquisitions: 1}, {TTL: 2, Acquisitions: 1}, {TTL: 2, Acquisitions: 1}}
	threePodsTwoTTLs = []model.PodConfig{{TTL: 2, Acquisitions: 1}, {TTL: 3, Acquisitions: 1}, {TTL: 3, Acquisitions: 1}}
	oneWaiterAlone   = []model.PodConfig{{TTL: 2, Acquisitions: 2, Waiters: 1}}
	twoWaitersAlone  = []model.PodConfig{{TTL: 2, Acquisitions: 3, Waiters: 2}}
	oneWaiter        = []model.PodConfig{{TTL: 2, Acquisitions: 2, Waiters: 1}, {TTL: 2, Acquisitions: 1}}
	twoWaiters       = []model.PodConfig{{TTL: 2, Acquisitions: 3, Waiters: 2}, {TTL: 2, Acquisitions: 1}}
)

type exploration struct {
	name   string
	config model.Config
}

// explorations are small enough for the full tier.
var explorations = []exploration{
	{"two pods", model.Config{Pods: twoPods, Faults: model.Faults{Cancels: 2}}},
	{"two pods, crash", model.Config{Pods: twoPods, Faults: model.Faults{Cancels: 1, Crashes: 1}}},
	{"two pods, lost reply", model.Config{Pods: twoPods, Faults: model.Faults{Cancels: 1, Replies: 1}}},
	{"two pods, lost grant", model.Config{Pods: twoPods, Faults: model.Faults{Cancels: 1, Grants: 1}}},
	{"two pods, cut inbox", model.Config{Pods: twoPods, Faults: model.Faults{Cancels: 1, Cuts: 1}}},
	{"two pods, restart", model.Config{Pods: twoPods, Faults: model.Faults{Restarts: 1}}},
	{"two pods, drift", model.Config{Pods: twoPods, Drift: 1, Faults: model.Faults{Cancels: 1, Crashes: 1}}},
	{"two pods, slow replies", model.Config{Pods: twoPods, Slow: true, Faults: model.Faults{Cancels: 1}}},
	{"two pods, longer TTL", model.Config{Pods: longTTLs, Faults: model.Faults{Cancels: 1, Crashes: 1}}},
	{"two pods, two TTLs", model.Config{Pods: twoTTLs, Faults: model.Faults{Cancels: 1, Crashes: 1}}},
	{"reacquire", model.Config{Pods: reacquire}},
	{"reacquire, crash", model.Config{Pods: reacquire, Faults: model.Faults{Crashes: 1}}},
	{"reacquire, lost grant", model.Config{Pods: reacquire, Faults: model.Faults{Grants: 1}}},
	{"reacquire, frozen clock", model.Config{Pods: reacquire, FrozenClock: true, Unsubscribed: true, Faults: model.Faults{Cancels: 2, Crashes: 1, Cuts: 1}}},
	{"three pods", model.Config{Pods: threePods}},
	{"three pods, frozen clock", model.Config{Pods: threePods, FrozenClock: true, Unsubscribed: true, Faults: model.Faults{Cancels: 1, Crashes: 1, Cuts: 1}}},
	{"one local waiter", model.Config{Pods: oneWaiter}},
	{"one local waiter, local hand-off", model.Config{Pods: oneWaiter, HandOffs: 1}},
	{"one local waiter, frozen clock", model.Config{Pods: oneWaiter, FrozenClock: true, Unsubscribed: true, Faults: model.Faults{Cancels: 2, Crashes: 1, Cuts: 1}}},
	{"one local waiter, alone", model.Config{Pods: oneWaiterAlone, Faults: model.Faults{Cancels: 2, Replies: 2}}},
	{"one local waiter, alone, slow replies", model.Config{Pods: oneWaiterAlone, Slow: true, Faults: model.Faults{Cancels: 1, Replies: 2}}},
	{"one local waiter, alone, restart", model.Config{Pods: oneWaiterAlone, Faults: model.Faults{Cancels: 1, Replies: 1, Restarts: 1}}},
	{"one local waiter, alone, local hand-off", model.Config{Pods: oneWaiterAlone, HandOffs: 1, Faults: model.Faults{Cancels: 1, Replies: 2, Restarts: 1}}},
	{"two local waiters, frozen clock, local hand-off", model.Config{Pods: twoWaiters, FrozenClock: true, HandOffs: 1, Faults: model.Faults{Cancels: 1, Crashes: 1, Cuts: 1}}},
	{"two local waiters, alone, local hand-off", model.Config{Pods: twoWaitersAlone, HandOffs: 1, Faults: model.Faults{Cancels: 1, Replies: 1}}},
	{"two local waiters, alone", model.Config{Pods: twoWaitersAlone, Faults: model.Faults{Cancels: 1, Replies: 1}}},
	{"two local waiters, frozen clock", model.Config{Pods: twoWaiters, FrozenClock: true, Faults: model.Faults{Cancels: 1, Crashes: 1, Cuts: 1}}},
}

// largeExplorations run only in the soak tier.
var largeExplorations = []exploration{
	{"two pods, one fault of each kind", model.Config{Pods: twoPods, Faults: model.Faults{Cancels: 1, Crashes: 1, Replies: 1, Cuts: 1}}},
	{"two pods, two restarts", model.Config{Pods: twoPods, Faults: model.Faults{Restarts: 2}}},
	{"two pods, slow replies, lost reply", model.Config{Pods: twoPods, Slow: true, Unsubscribed: true, Faults: model.Faults{Cancels: 1, Replies: 1}}},
	{"two pods, two TTLs, restart", model.Config{Pods: twoTTLs, Drift: 1, Faults: model.Faults{Cancels: 1, Restarts: 1}}},
	{"reacquire, gives up", model.Config{Pods: reacquire, Drift: 1, Faults: model.Faults{Cancels: 2}}},
	{"reacquire, crash, gives up", model.Config{Pods: reacquire, Faults: model.Faults{Cancels: 1, Crashes: 1}}},
	{"reacquire, cut inbox", model.Config{Pods: reacquire, Faults: model.Faults{Cuts: 1}}},
	{"reacquire, restart", model.Config{Pods: reacquire, Faults: model.Faults{Restarts: 1}}},
	{"reacquire, slow replies", model.Config{Pods: reacquire, Slow: true, Faults: model.Faults{Cancels: 1}}},
	{"three pods, gives up", model.Config{Pods: threePods, Drift: 1, Faults: model.Faults{Cancels: 1}}},
	{"three pods, crash", model.Config{Pods: threePods, Faults: model.Faults{Crashes: 1}}},
	{"three pods, lost reply", model.Config{Pods: threePods, Faults: model.Faults{Replies: 1}}},
	{"three pods, lost grant", model.Config{Pods: threePods, Faults: model.Faults{Grants: 1}}},
	{"three pods, two TTLs", model.Config{Pods: threePodsTwoTTLs}},
	{"one local waiter, gives up", model.Config{Pods: oneWaiter, Faults: model.Faults{Cancels: 1}}},
	{"one local waiter, crash", model.Config{Pods: oneWaiter, Faults: model.Faults{Crashes: 1}}},
	{"one local waiter, lost reply", model.Config{Pods: oneWaiter, Faults: model.Faults{Replies: 1}}},
	{"one local waiter, lost grant", model.Config{Pods: oneWaiter, Faults: model.Faults{Grants: 1}}},
	{"one local waiter, local hand-off, gives up", model.Config{Pods: oneWaiter, HandOffs: 1, Faults: model.Faults{Cancels: 1}}},
	{"one local waiter, local hand-off, crash", model.Config{Pods: oneWaiter, HandOffs: 1, Drift: 1, Faults: model.Faults{Crashes: 1}}},
	{"one local waiter, local hand-off, lost reply", model.Config{Pods: oneWaiter, HandOffs: 1, Faults: model.Faults{Replies: 1}}},
	{"one local waiter, cut inbox", model.Config{Pods: oneWaiter, Faults: model.Faults{Cuts: 1}}},
	{"one local waiter, slow replies", model.Config{Pods: oneWaiter, Slow: true}},
	{"one local waiter, not subscribed", model.Config{Pods: oneWaiter, Unsubscribed: true}},
	{"one local waiter, alone, one fault of each kind", model.Config{Pods: oneWaiterAlone, Faults: model.Faults{Cancels: 1, Crashes: 1, Replies: 1, Grants: 1, Cuts: 1, Restarts: 1}}},
}

func TestProtocolHolds(t *testing.T) {
	rows := explorations
	if testkit.Soak {
		rows = slices.Concat(rows, largeExplorations)
	}

	for _, row := range rows {
		t.Run(row.name, func(t *testing.T) {
			t.Parallel()

			begun := time.Now()
			r := model.Explore(row.config)
			t.Logf("%d states, %d steps, %s", r.States, r.Steps, time.Since(begun).Round(time.Millisecond))
			if r.Violation != nil {
				t.Error(r.Violation)
			}
			assert.Greater(t, r.States, 1000)
		})
	}
}

// A mutation disables a rule and names the property that must then fail.
type mutation struct {
	number  string
	without model.Rule
	instead string
	config  model.Config
	breaks  model.Property
}

// mutations are small enough for the full tier.
var mutations = []mutation{
	{"1", model.SkipUncounted, "waiters that are not subscribed are granted", model.Config{Pods: threePods, FrozenClock: true, Faults: model.Faults{Crashes: 1}}, model.NotServed},
	{"1", model.CountFirst, "the result of PUBLISH counts the subscribers", model.Config{Pods: threePods, Faults: model.Faults{Cuts: 1}}, model.TwoLeases},
	{"2", model.GrantAboveFloor, "every grant counts", model.Config{Pods: reacquire}, model.TwoLeases},
	{"2", model.FloorOfNewest, "F comes from the first reply", model.Config{Pods: reacquire}, model.TwoLeases},
	{"2", model.BoundOfAnswered, "s comes from an unanswered command", model.Config{Pods: reacquire}, model.TwoLeases},
	{"2", model.BoundFromSending, "the bound starts at the reply", model.Config{Pods: twoPods, Slow: true}, model.TwoLeases},
	{"2", model.BoundBeforeGrant, "the bound starts at the grant", model.Config{Pods: reacquire}, model.TwoLeases},
	{"2", model.GrantKept, "a grant that arrives before the reply is dropped", model.Config{Pods: twoPods, Slow: true, FrozenClock: true}, model.NotServed},
	{"3", model.Tombstone, "no tombstone", model.Config{Pods: twoPods, Faults: model.Faults{Cancels: 1}}, model.TokenStays},
	{"3", model.DoubtStays, "no tombstone after a later reply", model.Config{Pods: twoPods, Faults: model.Faults{Replies: 1}}, model.TokenStays},
	{"3", model.LeaveRetried, "a leave is sent once", model.Config{Pods: twoPods}, model.TokenStays},
	{"4", model.FreshToken, "the next acquisition reuses the token", model.Config{Pods: reacquire}, model.FenceNotRising},
	{"6", model.OwnedRearms, "the owner's acquire does not reset the TTL", model.Config{Pods: reacquire}, model.TwoLeases},
	{"6", model.TTLOfWaiter, "a grant has the releaser's TTL", model.Config{Pods: threePodsTwoTTLs}, model.TwoLeases},
	{"8", model.NoBarging, "a new caller takes a free key", model.Config{Pods: threePods}, model.Overtaken},
	{"8", model.AcquireGrants, "an acquire does not grant a free key", model.Config{Pods: reacquire}, model.NotServed},
	{"8", model.LeaveGrants, "a leave does not grant", model.Config{Pods: twoPods, FrozenClock: true}, model.NotServed},
	{"9", model.GracePeriod, "a restart has no grace period", model.Config{Pods: twoPods, Faults: model.Faults{Restarts: 1}}, model.TwoLeases},
	{"9", model.GraceForLongestTTL, "the grace period is the caller's TTL", model.Config{Pods: twoTTLs, Faults: model.Faults{Restarts: 1}}, model.TwoLeases},
	{"9", model.LeaveGrantsOwn, "a leave grants a key that it has not freed", model.Config{Pods: reacquire, Faults: model.Faults{Cancels: 1, Restarts: 1}}, model.TwoLeases},
	{"10", model.QueueBeforeInbox, "a waiter is queued only after it subscribes", model.Config{Pods: threePods, Unsubscribed: true}, model.Overtaken},
	{"10", model.PollWithInbox, "a waiter does not poll after it subscribes", model.Config{Pods: twoPods, FrozenClock: true, Unsubscribed: true}, model.NotServed},
	{"10", model.PollAfterCut, "a waiter does not poll after a cut", model.Config{Pods: twoPods, FrozenClock: true, Faults: model.Faults{Cuts: 1}}, model.NotServed},
	{"10", model.CutBeforeReply, "a waiter ignores a cut before the reply", model.Config{Pods: twoPods, FrozenClock: true, Slow: true, Faults: model.Faults{Cuts: 1}}, model.NotServed},
	{"11", model.PeriodicPoll, "waiters do not poll", model.Config{Pods: twoPods}, model.NotServed},
	{"11", model.PollRefreshes, "a poll does not refresh the entry", model.Config{Pods: threePods}, model.Overtaken},
	{"12", model.TombstoneOfNext, "a leave queues a cancelled waiter", model.Config{Pods: oneWaiter, Faults: model.Faults{Cancels: 1}}, model.TokenStays},
	{"12", model.SecondNamesPresent, "the second leave names a cancelled waiter", model.Config{Pods: oneWaiterAlone, Faults: model.Faults{Cancels: 1, Restarts: 1}}, model.TokenStays},
	{"12", model.SecondFindsNext, "the second leave queues the owner", model.Config{Pods: oneWaiter, Faults: model.Faults{Replies: 1}}, model.TokenStays},
	{"12", model.SecondRearms, "the second leave does not reset the TTL", model.Config{Pods: oneWaiter, Faults: model.Faults{Replies: 1}}, model.TwoLeases},
	{"12", model.NextInOrder, "a leave grants to its local waiter first", model.Config{Pods: oneWaiter}, model.Overtaken},
	{"12", model.DoubtOfNext, "an unanswered leave causes no tombstone", model.Config{Pods: oneWaiterAlone, Faults: model.Faults{Replies: 1}}, model.TokenStays},
	{"12", model.DoubtStays, "no tombstone after the reply to the second leave", model.Config{Pods: oneWaiterAlone, Faults: model.Faults{Replies: 1}}, model.TokenStays},
	{"12", model.NextFromSending, "the next waiter's bound starts at the reply", model.Config{Pods: oneWaiter, Slow: true}, model.TwoLeases},
	{"12", model.NextLeaves, "a cancelled local waiter sends no leave", model.Config{Pods: oneWaiterAlone, Faults: model.Faults{Cancels: 1}}, model.TokenStays},
	{"12", model.NextWritesTombstone, "a cancelled local waiter writes no tombstone", model.Config{Pods: oneWaiterAlone, Faults: model.Faults{Cancels: 1}}, model.TokenStays},
	{"12", model.HandOffKeepsBound, "a local hand-off resets the bound", model.Config{Pods: oneWaiter, HandOffs: 1}, model.TwoLeases},
	{"12", model.FencesInBlocks, "a lease has only one fence", model.Config{Pods: oneWaiter, HandOffs: 1}, model.FenceNotRising},
	{"13", model.TicketByAge, "the queue is ordered by arrival", model.Config{Pods: threePods}, model.Overtaken},
	{"14", model.FenceByClock, "fences use only the counter", model.Config{Pods: twoPods, Faults: model.Faults{Restarts: 1}}, model.FenceNotRising},
	{"14", model.FenceByCounter, "fences use only the clock", model.Config{Pods: twoPods}, model.FenceNotRising},
	{"leave", model.LeaveCompares, "a leave frees another token's lock", model.Config{Pods: threePods, FrozenClock: true, Faults: model.Faults{Cancels: 1}}, model.TwoLeases},
	{"leave", model.LeaveDequeues, "a leave does not remove the entry", model.Config{Pods: twoPods, Faults: model.Faults{Cancels: 1}}, model.TokenStays},
	{"leave", model.CancelFrees, "giving up only removes the entry", model.Config{Pods: twoPods, Faults: model.Faults{Cancels: 1}}, model.TokenStays},
	{"clock", model.OwnClock, "a lease ends only when Redis reports the loss", model.Config{Pods: twoPods}, model.TwoLeases},
	{"clock", model.DriftAllowed, "the bound ignores clock drift", model.Config{Pods: twoPods, Drift: 1}, model.TwoLeases},
}

// largeMutations run only in the soak tier.
var largeMutations = []mutation{
	{"2", model.FloorByClock, "F is the stored fence", model.Config{Pods: reacquire, Faults: model.Faults{Restarts: 1}}, model.TwoLeases},
	{"2", model.ReplyBeforeGrant, "a grant counts before the reply", model.Config{Pods: oneWaiter, Faults: model.Faults{Replies: 1}}, model.TwoLeases},
}

func TestEveryRuleIsNeeded(t *testing.T) {
	rows := mutations
	if testkit.Soak {
		rows = slices.Concat(rows, largeMutations)
	}

	for _, row := range rows {
		t.Run(fmt.Sprintf("%s: %s", row.number, row.instead), func(t *testing.T) {
			t.Parallel()

			row.config.Without = row.without
			r := model.Explore(row.config)
			require.NotNil(t, r.Violation, "no property fails in %d states", r.States)
			t.Logf("%d states: %s", r.States, r.Violation)
			assert.Equal(t, row.breaks, r.Violation.Property)
		})
	}
}

func TestEveryRuleHasAMutation(t *testing.T) {
	tried := map[model.Rule]bool{}
	for _, row := range slices.Concat(mutations, largeMutations) {
		tried[row.without] = true
	}
	assert.Len(t, tried, model.Rules)
}

// Every violation must be reproducible.
func TestExploreIsDeterministic(t *testing.T) {
	c := model.Config{Pods: reacquire, Without: model.GrantAboveFloor}
	assert.Equal(t, model.Explore(c), model.Explore(c))
}

func ExampleExplore() {
	r := model.Explore(model.Config{
		Pods:    []model.PodConfig{{TTL: 2, Acquisitions: 1}, {TTL: 2, Acquisitions: 1}},
		Faults:  model.Faults{Cancels: 1},
		Without: model.Tombstone,
	})
	fmt.Print(r.Violation)
	// Output:
	// Redis keeps a token whose pod is done with it, after 4 steps:
	//   1. A1 sends its first acquire
	//   2. A1 gives up waiting
	//   3. Redis runs the leave of A1
	//   4. Redis runs a command of A1: it is the owner
}
