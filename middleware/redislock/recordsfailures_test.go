package redislock_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// What a claim without a reply has left, and a Drop during the outage is told of, is gone
// soon after: nobody is told for long that it is not known what happened.
func TestClaimsAreDroppedAfterAnOutage(t *testing.T) {
	t.Parallel()
	masters := redistest.StartMasters(t, 3)
	for name, begin := range map[string]func(t *testing.T) (records.Store, []*redistest.Server, []*redistest.Proxy){
		"single": func(t *testing.T) (records.Store, []*redistest.Server, []*redistest.Proxy) {
			lines, addrs := quorumLines(t, masters[:1])
			return open(t, dial(t, addrs[0]), defaultTimeout).Records(), masters[:1], lines
		},
		"quorum": func(t *testing.T) (records.Store, []*redistest.Server, []*redistest.Proxy) {
			lines, addrs := quorumLines(t, masters)
			return openQuorum(t, addrs, defaultTimeout).Records(), masters, lines
		},
	} {
		t.Run(name, func(t *testing.T) {
			s, servers, lines := begin(t)
			id := records.ID{Key: name, Name: "name"}
			write(t, s, records.ID{Key: name, Name: "warm"}, "data")
			for _, line := range lines {
				line.DropReplies(true)
			}
			_, err := s.Claim(t.Context(), id, records.Claim{Fence: 7, Keep: time.Hour})
			require.ErrorIs(t, err, lock.ErrUnavailable)
			require.ErrorIs(t, s.Drop(t.Context(), id, 7), lock.ErrUnavailable)
			for _, line := range lines {
				line.DropReplies(false)
			}
			for _, server := range servers {
				require.Eventually(t, func() bool {
					return strings.HasPrefix(server.Client().Get(t.Context(), "reqlock:{"+name+"}:replay:name").Val(), "d7 ")
				}, patience, 10*time.Millisecond)
			}
			require.Eventually(t, func() bool {
				found, err := s.Claim(t.Context(), id, records.Claim{Fence: 8, Keep: time.Hour})
				return err == nil && found == nil
			}, patience, 10*time.Millisecond)
		})
	}
}

// A claim that was given up, and comes when it has been dropped, is not made.
func TestClaimThatArrivesLate(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	line := redistest.NewProxy(t, server.Addr())
	s := open(t, dial(t, line.Addr()), defaultTimeout).Records()
	id := records.ID{Key: "key", Name: "name"}
	write(t, s, records.ID{Key: "key", Name: "warm"}, "data")
	m := server.Monitor(t)
	line.Hold(true)
	_, err := s.Claim(t.Context(), id, records.Claim{Fence: 7, Data: "the claim", Keep: time.Hour})
	require.ErrorIs(t, err, lock.ErrUnavailable)
	direct := open(t, server.Client()).Records()
	require.NoError(t, direct.Drop(t.Context(), id, 7))
	line.Hold(false)
	require.Eventually(t, func() bool {
		return slices.ContainsFunc(m.Calls().TopLevel(), func(c redistest.Call) bool { return strings.Contains(c.String(), "the claim") })
	}, patience, 10*time.Millisecond, "it has not arrived")
	found, err := direct.Get(t.Context(), id)
	require.NoError(t, err)
	require.Nil(t, found)
	found, err = direct.Claim(t.Context(), id, records.Claim{Fence: 8, Keep: time.Hour})
	require.NoError(t, err)
	require.Nil(t, found)
}

// Claims that are refused are one outage, though the lock and the look-ups work.
func TestRestrictedRecords(t *testing.T) {
	t.Parallel()
	_, client := without("getrange").start(t)
	seen := new(guardtest.Events)
	l := open(t, client(), redislock.WithObserver(seen.Observe))
	s := l.Records()
	claim := func() {
		t.Helper()
		_, err := s.Claim(t.Context(), record, records.Claim{Fence: 1, Keep: time.Minute})
		require.ErrorIs(t, err, lock.ErrUnavailable)
	}
	claim()
	require.Regexp(t, "script"+saysWhatToAllow, guardtest.Await[lock.BackendFailed](t, seen).Err)
	for start := time.Now(); time.Since(start) < 3*time.Second; {
		_, err := s.Get(t.Context(), record)
		require.NoError(t, err)
		require.NoError(t, acquire(t, l, "key", lock.Options{}).Release(t.Context()))
		pause(10 * time.Millisecond)
	}
	claim()
	require.Len(t, guardtest.Of[lock.BackendFailed](seen), 1)
	require.Empty(t, guardtest.Of[lock.BackendRecovered](seen))
}

// A connection that the server had closed is not an outage.
func TestRecordsOnCutConnections(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	line := redistest.NewProxy(t, server.Addr())
	seen := new(guardtest.Events)
	s := openWarm(t, server, line, redislock.WithObserver(seen.Observe)).Records()
	for i := range repeats(20) {
		id := records.ID{Key: "key", Name: fmt.Sprint(i)}
		line.CutAll()
		found, err := s.Claim(t.Context(), id, records.Claim{Fence: 1, Keep: time.Minute})
		require.NoError(t, err)
		require.Nil(t, found)
		line.CutAll()
		write(t, s, id, "data")
		line.CutAll()
		found, err = s.Get(t.Context(), id)
		require.NoError(t, err)
		require.Equal(t, "data", found.Data)
		line.CutAll()
		require.NoError(t, s.Drop(t.Context(), id, 1))
	}
	require.Empty(t, guardtest.Of[lock.BackendFailed](seen))
}

// Claims expire as well: who has made one may be dead.
func TestClaimsExpire(t *testing.T) {
	t.Parallel()
	s := open(t, redistest.Start(t).Client()).Records()
	found, err := s.Claim(t.Context(), record, records.Claim{Fence: 1, Keep: 50 * time.Millisecond})
	require.NoError(t, err)
	require.Nil(t, found)
	require.Eventually(t, func() bool {
		found, err := s.Claim(t.Context(), record, records.Claim{Fence: 2, Keep: time.Minute})
		return err == nil && found == nil
	}, patience, 5*time.Millisecond)
}

// Hooks of the given client see what is asked of records.
func TestHooksOfRecords(t *testing.T) {
	t.Parallel()
	client := redistest.Start(t).Client()
	var seen counter
	client.AddHook(&seen)
	s := open(t, client).Records()
	write(t, s, record, "data")
	_, err := s.Get(t.Context(), record)
	require.NoError(t, err)
	require.EqualValues(t, 2, seen.commands.Load())
}
