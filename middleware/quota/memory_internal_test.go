package quota

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/reservations"
	"github.com/reqlock/reqlock/internal/testkit/reservationstest"
)

var _ reservations.Store = (*memory)(nil)

func TestMemory(t *testing.T) {
	open := func(*testing.T) reservationstest.Opened {
		m := newMemory()
		return reservationstest.Opened{Store: m, Peer: m}
	}
	reservationstest.Run(t, open)
	reservationstest.RunTimed(t, synctest.Test, open)
}

// A subject is evicted only after its windows and reservations have expired. Eviction keeps pace
// with the arrival of new subjects.
func TestMemoryEvictsIdleSubjects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const many = 1000
		m := newMemory()
		minute := reservations.Limit{Name: "tokens/1m", Kind: reservations.Tokens, N: 100, Length: time.Minute}

		reserveMany := func(prefix string, ttl time.Duration) {
			for i := range many {
				r := reservations.Reservation{ID: "id", Tokens: 60, Limits: []reservations.Limit{minute}, TTL: ttl}
				reply, err := m.Reserve(t.Context(), fmt.Sprint(prefix, i), r)
				require.NoError(t, err)
				require.Equal(t, -1, reply.Denied)
			}
		}

		spent := func(subject string) int64 {
			reply, err := m.Look(t.Context(), subject, reservations.Reservation{ID: "look", Limits: []reservations.Limit{minute}, TTL: time.Minute})
			require.NoError(t, err)
			return reply.Standings[0].Spent
		}

		reserveMany("first", time.Second)
		time.Sleep(30 * time.Second)
		reserveMany("second", time.Hour)
		require.Len(t, m.all, 2*many, "the first group's windows are still active")
		require.EqualValues(t, 60, spent("first7"))

		time.Sleep(30 * time.Minute)
		reserveMany("third", time.Second)
		require.Len(t, m.all, 2*many, "the second group still holds reservations")
		require.Zero(t, spent("first7"))

		require.NoError(t, m.Renew(t.Context(), "second7", "id", 10*time.Hour))
		time.Sleep(2 * time.Hour)
		reserveMany("fourth", time.Second)
		require.Len(t, m.all, many+1)
		require.Equal(t, len(m.all), m.round.Len())
		require.NoError(t, m.Settle(t.Context(), "second7", "id", 10))

		for i := range many { // A rejection, a Look and an unknown Settle store nothing.
			nobody := fmt.Sprint("nobody", i)
			reply, err := m.Reserve(t.Context(), nobody, reservations.Reservation{ID: "id", Tokens: 101, Limits: []reservations.Limit{minute}, TTL: time.Second})
			require.NoError(t, err)
			require.Equal(t, 0, reply.Denied)
			require.Zero(t, spent(nobody))
			require.ErrorIs(t, m.Settle(t.Context(), nobody, "id", 1), reservations.ErrLapsed)
		}
		require.LessOrEqual(t, len(m.all), many+1)
	})
}

// The caller supplies the boundaries of the months, so any time zone works.
func TestMemoryResetsAMonthlyLimitAtTheEndOfTheMonth(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMemory()
		begin := func(months int) time.Time {
			now := time.Now().UTC()
			return time.Date(now.Year(), now.Month()+time.Month(months), 1, 0, 0, 0, 0, time.UTC)
		}

		ask := func(id string) reservations.Reply {
			reply, err := m.Reserve(t.Context(), "subject", reservations.Reservation{ID: id, Tokens: 60, TTL: time.Minute, Limits: []reservations.Limit{{
				Name: "tokens/month", Kind: reservations.Tokens, N: 100, Calendar: [4]time.Time{begin(-1), begin(0), begin(1), begin(2)},
			}}})
			require.NoError(t, err)
			return reply
		}

		for month := range 14 {
			require.Equal(t, -1, ask(fmt.Sprint("first", month)).Denied)
			denied := ask("second")
			require.Equal(t, 0, denied.Denied)
			require.Equal(t, time.Until(begin(1)), denied.Wait)

			time.Sleep(denied.Wait - time.Millisecond)
			require.Equal(t, 0, ask("second").Denied)
			time.Sleep(time.Millisecond)
		}
	})
}
