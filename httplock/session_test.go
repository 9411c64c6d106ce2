package httplock_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// A sessionWriter sets its cookie when the header is written, as alexedwards/scs does.
type sessionWriter struct{ http.ResponseWriter }

func (w sessionWriter) WriteHeader(status int) {
	w.Header().Add("Set-Cookie", "session=new; Max-Age=60")
	w.ResponseWriter.WriteHeader(status)
}

func TestCookieFromAnOuterWriterMakesAResponsePersonal(t *testing.T) {
	for cookie, wantRuns := range map[string]int{"session=old": 2, "other=new": 2, "session=new": 1} {
		runs := 0
		guard := httplock.New(memlock.New(), keyfuncs.Const("login"),
			middleware.WithReplay(replay.New(nil, time.Minute, replay.WithUnkeyed(time.Minute))),
			middleware.WithObserver(func(context.Context, lock.Event) {}))
		h := guard(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			runs++
			_, _ = io.WriteString(w, "welcome")
		}))

		for range 2 {
			r := httptest.NewRequest(http.MethodPost, "/", nil)
			r.Header.Set("Cookie", cookie)
			h.ServeHTTP(sessionWriter{httptest.NewRecorder()}, r)
		}
		assert.Equal(t, wantRuns, runs, cookie)
	}
}
