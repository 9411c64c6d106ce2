package middleware_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// A breakRecorder records when the guard first breaks the connection.
type breakRecorder struct {
	*httptest.ResponseRecorder
	broken chan time.Time
}

func (w breakRecorder) SetWriteDeadline(deadline time.Time) error {
	if !deadline.IsZero() && deadline.Before(time.Now()) && len(w.broken) == 0 {
		w.broken <- time.Now()
	}
	return nil
}

func TestStreamIsAbortedAfterAPauseWithoutTheKey(t *testing.T) {
	for _, setUp := range []string{"plain", "join", "nested"} {
		for _, panics := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/panics=%v", setUp, panics), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					locks := memlock.New()
					g := newGuard(t, locks)
					var h http.HandlerFunc = func(w http.ResponseWriter, r *http.Request) {
						w.Header().Set("Content-Type", "text/event-stream")
						<-r.Context().Done()
						write(w, "event: stopped\ndata: {}\n\n")
						flush(w)
						if panics {
							panic(http.ErrAbortHandler)
						}
					}
					switch setUp {
					case "join":
						g = newGuard(t, locks, middleware.WithJoin(join.New(nil)))
					case "nested":
						h = wrap(newGuard(t, locks), h).ServeHTTP
					}
					w := breakRecorder{httptest.NewRecorder(), make(chan time.Time, 1)}
					r := request(t, http.MethodPost, "/")
					go recoverAll(wrap(g, h)).ServeHTTP(w, r)
					synctest.Wait()
					stopped := time.Now()
					_, err := g.Interrupt(t.Context(), "u1")
					require.NoError(t, err)
					synctest.Wait()

					assert.True(t, g.Serve(httptest.NewRecorder(), request(t, http.MethodPost, "/"), http.HandlerFunc(nothing)))
					assert.Zero(t, time.Since(stopped), "wait of the next request")
					assert.Equal(t, 100*time.Millisecond, (<-w.broken).Sub(stopped))
					assert.Contains(t, w.Body.String(), "event: stopped")
				})
			})
		}
	}
}
