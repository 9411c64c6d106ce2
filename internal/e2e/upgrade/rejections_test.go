package main

import (
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/releasetest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

// TestOldAndNewPodsRejectTheSameDuplicates covers the records that reject a duplicate.
func TestOldAndNewPodsRejectTheSameDuplicates(t *testing.T) {
	current, err := os.Executable()
	require.NoError(t, err)

	old, _ := buildPod(t, releasetest.Previous)

	for _, setup := range recordStores {
		t.Run(setup, func(t *testing.T) {
			s := startService(t, setup, current, old)
			newPod, oldPod := s.first, s.second

			click := request{path: "/click/large", body: `{"amount":5}`}
			testLargeSuccess(t, s, newPod, oldPod, click)
			testLargeSuccess(t, s, oldPod, newPod, request{path: "/click/larger", body: click.body})
			testLargeSuccess(t, s, newPod, oldPod, withIdempotencyKey(click, "old"))
			testLargeSuccess(t, s, oldPod, newPod, withIdempotencyKey(click, "new"))

			testPrefixedHeader(t, s, newPod, oldPod)
			if setup == "redislock" {
				testUnknownClick(t, s, oldPod)
			}
		})
	}
}

func TestOldPodRefusesAndRepairsARestoredClaim(t *testing.T) {
	current, err := os.Executable()
	require.NoError(t, err)
	old, _ := buildPod(t, releasetest.Previous)

	for _, setup := range redisLockers {
		t.Run(setup, func(t *testing.T) {
			t.Parallel()
			s := startService(t, setup, current, old)
			payment := withIdempotencyKey(request{path: "/payments/order", body: `{"amount":5}`}, "first")
			job := request{path: "/once/job"}
			s.execute(t, s.first, payment, `{"paid":5}`)
			s.execute(t, s.first, job, "done")

			s.redis.Restart()
			s.await(t, "the new pod restores both claims", func() bool { return len(s.redis.Keys("*:replay:*")) == 2 })
			paymentRecord := s.redis.Keys("*order}:replay:*")[0]
			_, oldPod := s.startPods() // These pods have no grace period.

			// A claim counts as running for a few seconds if its result can still arrive.
			s.awaitFinalResponse(t, oldPod, job, func(resp response) bool { return resp.status == http.StatusGone })
			s.awaitFinalResponse(t, oldPod, payment, func(resp response) bool { return strings.Contains(resp.body, "outcome_unknown") })

			s.finished(t, send(t, oldPod, request{path: "/repair/once/job"}), http.StatusOK)
			s.execute(t, oldPod, job, "done")

			key, operation, _ := strings.Cut(strings.TrimPrefix(paymentRecord, "reqlock:{"), "}:replay:")
			s.finished(t, send(t, oldPod, request{path: "/repair/payments/" + key + "/" + operation}), http.StatusOK)
			s.finished(t, send(t, oldPod, payment), http.StatusCreated)
		})
	}
}

// awaitFinalResponse repeats r while it gets 409, until isFinal accepts the response. No handler may run.
func (s *service) awaitFinalResponse(t *testing.T, pod string, r request, isFinal func(response) bool) {
	t.Helper()
	deadline := time.Now().Add(timeout)
	for {
		resp := s.ended(t, send(t, pod, r))
		if isFinal(resp) {
			return
		}
		require.Equal(t, http.StatusConflict, resp.status, resp.body)
		require.True(t, time.Now().Before(deadline), resp.body)
		time.Sleep(100 * time.Millisecond)
	}
}

func testLargeSuccess(t *testing.T, s *service, from, to string, r request) {
	s.execute(t, from, r, sitetest.Noise(1_500_000))
	s.requireRejected(t, to, r, "response_too_large")
}

func testPrefixedHeader(t *testing.T, s *service, newPod, oldPod string) {
	payment := request{path: "/payments/prefixed", body: `{"amount":5}`, header: http.Header{"X-Idempotency-Key": {"a"}}}
	original := s.execute(t, newPod, payment, `{"paid":5}`)
	assertSameResponse(t, original, s.finished(t, send(t, oldPod, payment), http.StatusCreated))
}

// testUnknownClick serves the first click in this process, because the pod's handler does not call MarkUnknown.
func testUnknownClick(t *testing.T, s *service, oldPod string) {
	config := preset.DoubleClickConfig{User: subject, Resource: keyfuncs.Const("unknown"), Window: time.Hour}
	guard, err := preset.DoubleClick(sitetest.OpenLocks(t, s.redis), config)
	require.NoError(t, err)
	newPod := httptest.NewServer(httplock.Wrap(guard)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		replay.MarkUnknown(r.Context())
		w.WriteHeader(http.StatusBadGateway)
	})))
	defer newPod.Close()

	click := request{path: "/click/unknown", body: `{"amount":5}`}
	s.finished(t, send(t, newPod.URL, click), http.StatusBadGateway)
	s.requireRejected(t, oldPod, click, "outcome_unknown")
}

func (s *service) requireRejected(t *testing.T, pod string, r request, reason string) {
	t.Helper()
	resp := s.finished(t, send(t, pod, r), http.StatusConflict)
	assert.Contains(t, resp.body, reason)
	assert.Equal(t, "false", resp.header.Get("X-Should-Retry"))
}
