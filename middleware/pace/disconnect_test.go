package pace_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/pace"
)

// tryThrice is a client that waits two seconds for each attempt. It reports whether it has got an answer.
func tryThrice(h http.Handler, user int) bool {
	for attempt := range 3 {
		client, disconnect := context.WithCancel(context.Background())
		patience := time.AfterFunc(2*time.Second, disconnect)
		done := make(chan struct{})
		go func() {
			defer close(done)
			path := "/" + strconv.Itoa(user) + "/" + strconv.Itoa(attempt)
			h.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(client, http.MethodPost, path, nil))
		}()

		select {
		case <-done:
			if patience.Stop() {
				return true
			}
		case <-client.Done():
		}
	}
	return false
}

func TestServiceRecoversFromABurstOfClientsThatLeaveAndRetry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const burst, usersInAMinute = 30, 36 // The steady users need 60 % of the limit.
		p := newPod(t, memlock.New(), callEachSecond)
		h := httplock.New(memlock.New(), keyfuncs.Path)(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			if response, err := p.Do(newCall(pace.Queued(r.Context()), 1)); err == nil {
				_ = response.Body.Close()
			}
		}))

		var users sync.WaitGroup
		for user := range burst {
			users.Go(func() { tryThrice(h, -user-1) })
		}
		var answeredInSecondMinute atomic.Int32
		for user := range 2 * usersInAMinute {
			time.Sleep(time.Minute / usersInAMinute)
			users.Go(func() {
				answered := tryThrice(h, user)
				if answered && user >= usersInAMinute {
					answeredInSecondMinute.Add(1)
				}
			})
		}
		users.Wait()

		assert.EqualValues(t, usersInAMinute, answeredInSecondMinute.Load())
		time.Sleep(time.Hour) // for the last slots
	})
}
