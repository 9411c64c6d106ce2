package replay_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/replay"
)

// Package once tests the shared part of repairs on each Locker.

// A repairSite serves requests on the test's goroutine, and logs at the default level.
type repairSite struct {
	t        *testing.T
	locks    lock.Locker
	recorder *replay.Recorder
	key      string
	log      bytes.Buffer
}

func newRepairSite(t *testing.T, locks lock.Locker, key string) *repairSite {
	recorder, err := replay.For(locks, time.Minute, replay.WithMaxResponse(100))
	require.NoError(t, err)
	return &repairSite{t: t, locks: locks, recorder: recorder, key: key}
}

func (s *repairSite) post(user, idempotencyKey string, h http.HandlerFunc) *httptest.ResponseRecorder {
	guard := httplock.New(s.locks, keyfuncs.Const(s.key), middleware.WithReplay(s.recorder), middleware.WithCaller(keyfuncs.Const(user)),
		middleware.WithObserver(lock.LogTo(slog.New(slog.NewJSONHandler(&s.log, nil)))))
	w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/pay", nil)
	if idempotencyKey != "" {
		r.Header.Set("Idempotency-Key", idempotencyKey)
	}
	guard(h).ServeHTTP(w, r)
	return w
}

// logged sends a retry that must be rejected, and returns the values in its log line.
func (s *repairSite) logged(idempotencyKey string) (key, operationID string) {
	require.Equal(s.t, http.StatusConflict, s.post("ann", idempotencyKey, runAgain).Code)
	var line struct{ Key, Err string }
	require.NoError(s.t, json.NewDecoder(&s.log).Decode(&line))
	return line.Key, strings.TrimPrefix(line.Err, "operation ")
}

func runAgain(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "new run") }

func abort(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }

func TestRepairWithTheValuesFromTheLog(t *testing.T) {
	t.Parallel()
	ctx, locks := t.Context(), sitetest.OpenLocks(t, redistest.Start(t))
	receipt := replay.Response{Status: 201, Header: http.Header{"location": {"/charges/1"}}, Body: []byte("real")}
	for _, guardKey := range []string{"order-42", strings.Repeat("long", 1000), "\xff"} {
		s := newRepairSite(t, locks, guardKey)
		for want, repair := range map[string]func(key, id string) error{
			"real":    func(key, id string) error { return s.recorder.Resolve(ctx, locks, key, id, receipt) },
			"new run": func(key, id string) error { return s.recorder.AllowRetry(ctx, locks, key, id) },
		} {
			check := func(idempotencyKey string) {
				key, id := s.logged(idempotencyKey)
				state, err := s.recorder.State(ctx, locks, key, id)
				require.NoError(t, err)
				require.Equal(t, records.OutcomeUnknown, state)

				require.NoError(t, repair(key, id))
				retry := s.post("ann", idempotencyKey, runAgain)
				require.Equal(t, want, retry.Body.String())
				require.Equal(t, want == "real", retry.Code == 201 && retry.Header().Get("Location") == "/charges/1")
				require.Equal(t, http.StatusUnprocessableEntity, s.post("bob", idempotencyKey, runAgain).Code)
			}

			require.Panics(t, func() { s.post("ann", "panic"+want[:1], abort) })
			check("panic" + want[:1])

			s.post("ann", "crash"+want[:1], func(_ http.ResponseWriter, r *http.Request) {
				lease, _ := lock.From(r.Context())
				require.NoError(t, lease.Release(ctx)) // leaves a claim without a holder
				check("crash" + want[:1])
			})
		}
	}
}

func TestRepairRefusesRunningAndFinishedHandlers(t *testing.T) {
	t.Parallel()
	s := newRepairSite(t, memlock.New(), "order-42")
	var id string
	requireRefused := func(want records.State) {
		refused, _ := errors.AsType[*records.StateError](s.recorder.AllowRetry(t.Context(), s.locks, s.key, id))
		require.Equal(t, &records.StateError{State: want}, refused)
	}

	for _, response := range []string{"short", strings.Repeat("too large", 100)} {
		s.post("ann", response[:1], func(w http.ResponseWriter, r *http.Request) {
			id, _ = replay.OperationID(r.Context())
			requireRefused(records.Running)
			io.WriteString(w, response)
		})
		requireRefused(records.Complete)
	}

	require.ErrorContains(t, s.recorder.AllowRetry(t.Context(), lock.Open, s.key, id), "lock.Open")
	require.ErrorContains(t, s.recorder.AllowRetry(t.Context(), s.locks, id, s.key), "not an operation ID")
	require.ErrorContains(t, s.recorder.Resolve(t.Context(), s.locks, s.key, id, replay.Response{}), "status 0")
}

func TestRepairOfAWrittenRecordNeedsAReclaimer(t *testing.T) {
	t.Parallel()
	locks, _ := openLocks(t)
	s := newRepairSite(t, locks, "order-42")
	s.recorder = replay.NewWithStore(struct{ records.Store }{locks.Records()}, time.Minute)
	require.Panics(t, func() { s.post("ann", "k", abort) })
	key, id := s.logged("k")
	require.ErrorIs(t, s.recorder.AllowRetry(t.Context(), locks, key, id), errors.ErrUnsupported)
}

func TestOperationIDDependsOnKeyAndIdempotencyKey(t *testing.T) {
	t.Parallel()
	operationID := func(locks lock.Locker, key, idempotencyKey string) (id string) {
		s := newRepairSite(t, memlock.New(), key)
		s.locks = locks
		s.post("ann", idempotencyKey, func(_ http.ResponseWriter, r *http.Request) { id, _ = replay.OperationID(r.Context()) })
		return id
	}

	id := operationID(memlock.New(), "order-42", "a")
	require.Equal(t, "m05ZBp-7k3DmaS2NOQuYmKwClA38_rzIUd3-9TN1-mA", id, "the ID must stay the same in every release")
	require.Equal(t, id, operationID(lock.Open, "order-42", "a"), "a request without a claim")
	require.NotEqual(t, id, operationID(memlock.New(), "order-43", "a"))
	require.NotEqual(t, id, operationID(memlock.New(), "order-42", "b"))
	require.Empty(t, operationID(memlock.New(), "order-42", ""))

	_, ok := replay.OperationID(context.Background())
	require.False(t, ok)
}
