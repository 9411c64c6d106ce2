package docstest_test

import (
	"crypto/rand"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// This file runs the section "Replace an option of a preset" of docs/reference/presets.md.

func paymentsWithOwnRecorder(locks lock.Locker, user, order keyfuncs.Func) (*middleware.Guard, error) {
	recorder, err := replay.For(locks, 24*time.Hour,
		replay.WithRequiredKey(),      // as in the preset's recorder
		replay.WithMaxResponse(4<<20)) // your change
	if err != nil {
		return nil, err
	}
	guard, err := preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: order},
		middleware.WithReplay(recorder))
	return guard, err
}

func TestOwnRecorderReplaysALargeReceiptAndStillRequiresTheHeader(t *testing.T) {
	locks, err := redsynclock.New(redistest.Start(t).Client(), redsynclock.WithTimeout(testkit.LongTimeout))
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, locks.Close()) })
	guard, err := paymentsWithOwnRecorder(locks, keyfuncs.Const("ann"), keyfuncs.Const("order"))
	require.NoError(t, err)

	server := sitetest.Serve(t, httplock.Wrap(guard)(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		receipt := make([]byte, 2*replay.DefaultMaxResponse)
		rand.Read(receipt) // Like a PDF, it does not compress.
		_, _ = w.Write(receipt)
	})), false)
	pay := func(changes ...sitetest.Change) sitetest.Answer {
		answer := sitetest.Post(server.Client(), server.URL, changes...)
		require.NoError(t, answer.Err)
		return answer
	}

	keyed := sitetest.Set("Idempotency-Key", "first")
	first, retry := pay(keyed), pay(keyed)
	assert.Equal(t, http.StatusOK, retry.StatusCode)
	assert.True(t, first.Text == retry.Text, "the retry got another receipt")
	assert.Equal(t, http.StatusBadRequest, pay().StatusCode)
}
