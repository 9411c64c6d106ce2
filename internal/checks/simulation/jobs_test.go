package simulation_test

import (
	"context"
	"errors"
	"net/http"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/once"
)

// A job does the work of a message without a guard, and returns its events.
type job func(context.Context, *message) (events []string, err error)

func (s *simulation) onceJob(runner *once.Runner) job {
	return func(ctx context.Context, m *message) ([]string, error) {
		events, _, err := once.Do(ctx, runner, m.key, func(ctx context.Context) ([]string, error) { return s.collect(ctx, m) })
		return events, err
	}
}

func (s *simulation) doJob(ctx context.Context, m *message) (events []string, err error) {
	err = lock.Do(ctx, visitFrom(ctx).pod.locks, m.key, m.lockOptions(), func(ctx context.Context) (err error) {
		events, err = s.collect(ctx, m)
		return err
	})
	return events, err
}

func (s *simulation) acquireAllJob(ctx context.Context, m *message) ([]string, error) {
	leases, err := lock.AcquireAll(ctx, visitFrom(ctx).pod.locks, m.keys(), m.lockOptions())
	if err != nil {
		return nil, err
	}

	for _, lease := range leases {
		defer lease.Release(ctx)
		s.noteLease(lease.Context())
	}
	return s.collect(leases[len(leases)-1].Context(), m)
}

// reenter does one step of r inside lock.Do, with a key that r already holds. It reports whether the
// step is done.
func (s *simulation) reenter(r *run, step int) (done bool) {
	m := r.message
	keys := m.keys()
	key := keys[step%len(keys)]

	err := lock.Do(r.ctx, r.visit.pod.locks, key, m.lockOptions(), func(ctx context.Context) error {
		done = base.Sleep(ctx, m.stepTime)
		return nil
	})

	// A cancellation can reach the context of Do before it reaches r.ctx.
	if err != nil || !done {
		base.Sleep(r.ctx, latency)
		s.locked(func() {
			if r.working() {
				s.violation("%v has failed to re-enter the key %s: %v", r, key, err)
			}
		})
	}
	return done
}

// serveJob lets a request start a job, so that jobs get the same retries and faults as handlers.
func (s *simulation) serveJob(do job) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		m := s.messageOf(r)
		events, err := do(r.Context(), m)
		if err == nil {
			respond(w, http.StatusOK, responseBody{Events: events})
			return
		}

		respondWithError(w, http.StatusServiceUnavailable, reasonFor(r.Context(), m, err))
	}
}

// reasonFor converts the error of a job to the reason of a denial.
func reasonFor(ctx context.Context, m *message, err error) string {
	switch {
	case errors.Is(err, once.ErrOutcomeUnknown):
		return "outcome_unknown"
	case errors.Is(err, once.ErrInProgress):
		return "in_progress"
	case errors.Is(err, lock.ErrLost), ctx.Err() != nil:
		return "lost"
	case errors.Is(err, lock.ErrUnavailable):
		return "unavailable"
	case errors.Is(err, lock.ErrBusy) && m.route != onceRoute:
		return "session_busy"
	case errors.Is(err, lock.ErrInterrupted) && m.route != onceRoute:
		return "interrupted"
	default:
		return err.Error()
	}
}
