package resume_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/resume"
)

func TestAppendsAndChecksForStopsShareTicks(t *testing.T) {
	require.Equal(t, 5, busyMoments(t, 3, 0, "k"))
}

func TestSlowStoreGetsFewerAppends(t *testing.T) {
	require.Equal(t, 4, busyMoments(t, 1, 50*time.Millisecond))
}

// busyMoments returns the number of moments in one second at which running streams send commands.
func busyMoments(t *testing.T, chats int, roundTrip time.Duration, idempotencyKey ...string) (moments int) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		link := store.NewLink()
		log := resume.New(sitetest.OpenLinkedLocks(t, link))
		h := httplock.New(memlock.New(), key, middleware.WithResume(log, user))(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", "text/event-stream")
			for range 150 {
				_, _ = io.WriteString(w, "data: x\n\n")
				time.Sleep(20 * time.Millisecond)
			}
		}))
		var streams sync.WaitGroup
		defer streams.Wait()
		for chat := range chats {
			r := httptest.NewRequest(http.MethodPost, "/", nil)
			r.Header = http.Header{"User": {"ann"}, "Chat": {fmt.Sprint(chat)}, "Idempotency-Key": idempotencyKey}
			streams.Go(func() { h.ServeHTTP(httptest.NewRecorder(), r) })
			time.Sleep(31 * time.Millisecond)
		}
		link.Delay(0, roundTrip)
		time.Sleep(1500 * time.Millisecond)
		for range 100 {
			before := store.Servers[0].CommandCount()
			time.Sleep(10 * time.Millisecond)
			if store.Servers[0].CommandCount() > before {
				moments++
			}
		}
	})
	return moments
}
