package simulation_test

import (
	"net/http"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/quota"
)

const (
	concurrentRuns = 2
	smallBudget    = 5 // requests of the user "small"

	// Each run is charged one token. A balance therefore shows both the number of charges, and the
	// number of reservations that were never settled.
	reservedTokens = 1000
)

var (
	users      = []string{"small", "a", "b", "c"}
	tokenLimit = quota.Tokens(1_000_000, quota.PerDay(nil))
)

func limits(r *http.Request) []quota.Limit {
	all := []quota.Limit{tokenLimit, quota.Concurrent(concurrentRuns)}
	if r.Header.Get("User") == "small" {
		all = append(all, quota.Requests(smallBudget, quota.PerDay(nil)))
	}
	return all
}

// checkCapacity checks that a new run fits into the pool and its user's limits. The caller holds the mutex.
func (s *simulation) checkCapacity(r *run) {
	if r.message.route != chatRoute {
		return
	}

	var inPool, ofUser, concurrent int
	for _, other := range s.runsWhere(func(other *run) bool { return other.message.route == chatRoute }) {
		if other.working() {
			inPool++
		}
		if other.message.user != r.message.user {
			continue
		}
		ofUser++
		// A reservation stops counting if its pod cannot renew it.
		if other.working() && !other.settling && time.Since(other.visit.arrived) < quota.TTL {
			concurrent++
		}
	}

	switch {
	case r.message.user == "small" && ofUser >= smallBudget:
		s.violation("%v exceeds the limit of %d requests", r, smallBudget)
	case !r.working():
	case s.hasStreams() && inPool >= poolSize:
		s.violation("%v exceeds the %d slots of the pool", r, poolSize)
	case concurrent >= concurrentRuns:
		s.violation("%v exceeds the limit of %d concurrent requests", r, concurrentRuns)
	}
}

// checkBudgets checks that each run was charged once, and that only dead pods have left reservations.
func (s *simulation) checkBudgets() {
	for _, name := range users {
		balance, err := s.pod(0).budget.Balance(s.t.Context(), quota.Account{Subject: name}, tokenLimit)
		require.NoError(s.t, err)
		charges, unsettled := int(balance.Used%reservedTokens), int(balance.Used/reservedTokens)

		s.locked(func() {
			all := s.runsWhere(func(r *run) bool { return r.message.route == chatRoute && r.message.user == name })
			settled := 0
			for _, r := range all {
				if r.visit.pod.outlived(r.ended) {
					settled++
				}
			}
			if charges < settled || charges > len(all) {
				s.violation("the user %s has %d charges for %d to %d runs", name, charges, settled, len(all))
			}

			doubtful := s.doubtfulVisits(func(m *message) bool { return m.route == chatRoute && m.user == name })
			if unsettled > doubtful {
				s.violation("the user %s has %d unsettled reservations, but only %d requests on pods that died", name, unsettled, doubtful)
			}
		})
	}
}
