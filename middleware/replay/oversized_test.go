//go:build full && !premerge

package replay_test

import (
	"crypto/rand"
	"io"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func TestResponsesThatRedisRefusesDoNotStopOtherRequests(t *testing.T) {
	locks, err := redislock.New(redistest.Start(t, "proto-max-bulk-len 1mb").Client())
	require.NoError(t, err)
	defer locks.Close()
	var seen guardtest.Events
	id := keyfuncs.Header("Idempotency-Key")
	guard, err := preset.Payments(locks, preset.PaymentsConfig{User: id, Resource: id}, middleware.WithObserver(seen.Observe))
	require.NoError(t, err)

	var large strings.Builder // compresses to more than 4 MiB
	for large.Len() < 20<<20 {
		large.WriteString(rand.Text() + `"a field that repeats in every line":0,` + "\n")
	}

	const responses = 9
	var written sync.WaitGroup
	srv := sitetest.Serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		guard.Serve(w, r, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if strings.HasPrefix(r.Header.Get("Idempotency-Key"), "large") {
				io.WriteString(w, large.String())
				written.Done()
				written.Wait() // All results arrive together, which fills the queue.
			}
		}))
	}), false)

	post := func(id string) sitetest.Answer {
		return sitetest.Post(srv.Client(), srv.URL, sitetest.Set("Idempotency-Key", id))
	}

	var clients sync.WaitGroup
	written.Add(responses)
	for i := range responses {
		clients.Go(func() { assert.Equal(t, large.Len(), len(post("large"+strconv.Itoa(i)).Text)) })
	}
	clients.Wait()

	var slowest time.Duration
	for start := time.Now(); len(guardtest.Of[lock.Unprotected](&seen)) < responses; time.Sleep(20 * time.Millisecond) {
		require.Less(t, time.Since(start), testkit.LongTimeout)
		sent := time.Now()
		require.Equal(t, http.StatusOK, post(rand.Text()).StatusCode)
		slowest = max(slowest, time.Since(sent))
	}
	t.Log("slowest small payment:", slowest)

	require.EventuallyWithT(t, func(c *assert.CollectT) {
		assert.Contains(c, post("large0").Text, string(middleware.ResponseTooLarge))
	}, patience, 20*time.Millisecond)
	require.ErrorContains(t, guardtest.Await[lock.Degraded](t, &seen).Err, "proto-max-bulk-len")
}
