package httplock_test

import (
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/resume"
)

func TestLogCallsNoOutageAConfigurationProblem(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var seen guardtest.Events
		link := bubble.NewStore(t, bubble.Single).NewLink()
		locks, err := redislock.New(link.Client(), redislock.WithObserver(seen.Observe))
		require.NoError(t, err)
		defer locks.Close()
		guard := httplock.New(locks, keyfuncs.Path, middleware.WithObserver(seen.Observe), middleware.WithFallback(memlock.New()),
			middleware.WithReplay(replay.New(locks, time.Minute)), middleware.WithResume(resume.New(locks), keyfuncs.Path))

		post := func(idempotencyKey string, work func()) {
			r := httptest.NewRequest(http.MethodPost, "/", nil)
			r.Header.Set("Idempotency-Key", idempotencyKey)
			guard(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				work()
				w.Header().Set("Content-Type", "text/event-stream")
				_, _ = io.WriteString(w, "data: x\n\n")
			})).ServeHTTP(httptest.NewRecorder(), r)
		}

		post("before", func() {
			link.Refuse()
			link.Cut()
		})
		post("during", func() {})
		time.Sleep(75 * time.Second)
		link.Resume()

		var log strings.Builder
		for _, event := range seen.All() {
			lock.LogTo(slog.New(slog.NewTextHandler(&log, nil)))(t.Context(), event)
		}
		assert.Contains(t, log.String(), `level=WARN msg="reqlock: feature degraded" err="resume: store_unavailable: `)
		assert.NotContains(t, log.String(), "configuration problem")
	})
}
