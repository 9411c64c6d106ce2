package replay_test

import (
	"io"
	"log"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

func TestAbortedUnkeyedStreamIsReportedUnlessTheModelFailed(t *testing.T) {
	for name, tt := range map[string]struct {
		panicValue            any
		maxHold, innerMaxHold time.Duration
		problems              string
	}{
		"failed model":                 {panicValue: http.ErrAbortHandler},
		"real panic":                   {panicValue: "bug", problems: "replay/cut_short"},
		"time limit":                   {panicValue: http.ErrAbortHandler, maxHold: time.Second, problems: "replay/cut_short"},
		"time limit of an inner guard": {panicValue: http.ErrAbortHandler, innerMaxHold: time.Second, problems: "replay/cut_short"},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				var answer http.Handler = http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
					w.Header().Set("Content-Type", "text/event-stream")
					_, _ = io.WriteString(w, "data: half\n\n")
					w.(http.Flusher).Flush()
					time.Sleep(2 * time.Second)
					panic(tt.panicValue)
				})

				var seen guardtest.Events
				observer := middleware.WithObserver(seen.Observe)
				if tt.innerMaxHold > 0 {
					answer = httplock.New(memlock.New(), keyfuncs.Path, observer, middleware.WithMaxHold(tt.innerMaxHold))(answer)
				}
				guarded := httplock.New(memlock.New(), keyfuncs.Path, observer, middleware.WithMaxHold(tt.maxHold),
					middleware.WithReplay(replay.New(nil, time.Minute, unkeyed...)), middleware.WithDetach(time.Minute))
				client, _ := bubble.Serve(t, &http.Server{Handler: guarded(answer), ErrorLog: log.New(io.Discard, "", 0)})

				resp, err := client.Post("http://chat.test/ask", "text/plain", nil)
				require.NoError(t, err)
				defer resp.Body.Close()
				_, err = io.ReadAll(resp.Body)
				require.Error(t, err)

				synctest.Wait()
				assert.Equal(t, tt.problems, seen.Problems())
			})
		})
	}
}

func TestUnkeyedConditionalEditsAreReported(t *testing.T) {
	s := serve(t, setup{opts: unkeyed, handler: counting()})
	for _, name := range []string{http.MethodPut, http.MethodPatch, http.MethodDelete} {
		s.get(method(name), set("If-Match", `"1"`))
	}
	requireWarnedOnce(t, &s.seen, "replay/conditional_request", 3, "Idempotency-Key")
}
