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
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		log := resume.New(sitetest.OpenLinkedLocks(t, store.NewLink()))
		h := httplock.New(memlock.New(), key, middleware.WithResume(log, user))(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", "text/event-stream")
			for range 150 {
				_, _ = io.WriteString(w, "data: x\n\n")
				time.Sleep(20 * time.Millisecond)
			}
		}))
		var streams sync.WaitGroup
		defer streams.Wait()
		for chat := range 3 {
			r := httptest.NewRequest(http.MethodPost, "/", nil)
			r.Header = http.Header{"User": {"ann"}, "Chat": {fmt.Sprint(chat)}, "Idempotency-Key": {"k"}}
			streams.Go(func() { h.ServeHTTP(httptest.NewRecorder(), r) })
			time.Sleep(31 * time.Millisecond)
		}
		time.Sleep(1500 * time.Millisecond)
		var ticks int
		for range 100 {
			before := store.Servers[0].CommandCount()
			time.Sleep(10 * time.Millisecond)
			if store.Servers[0].CommandCount() > before {
				ticks++
			}
		}
		require.Equal(t, 5, ticks, "moments with commands in one second")
	})
}
