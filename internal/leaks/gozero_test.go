//go:build !race

package leaks_test

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	zerohandler "github.com/zeromicro/go-zero/rest/handler"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/leaks/shop-go-zero/pool"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// go-zero's timeout refuses a late write. But a late flush passes its buffered header and body on.

// A flushingWriter saves the session and flushes when the status is set. After a failure, it rolls back first.
type flushingWriter struct{ http.ResponseWriter }

func (w flushingWriter) WriteHeader(status int) {
	if status >= http.StatusBadRequest {
		time.Sleep(roundTrip)
	}

	w.Header().Add("Set-Cookie", "session=ann")
	w.ResponseWriter.WriteHeader(status)
	w.ResponseWriter.(http.Flusher).Flush()
}

func flushAtStatus(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { next.ServeHTTP(flushingWriter{w}, r) })
}

func TestLateFailureBehindGoZeroGivesTheNextUserNoBytesAndNoCookie(t *testing.T) {
	for name, tt := range map[string]struct {
		beginsBody, pooled bool
		bobArrives         time.Duration // after Ann has left
	}{
		"begun body":                       {beginsBody: true, bobArrives: moment},
		"begun body, pooled writer":        {beginsBody: true, pooled: true, bobArrives: roundTrip},
		"writer reused before the failure": {pooled: true, bobArrives: moment},
		"writer reused after the failure":  {pooled: true, bobArrives: roundTrip},
	} {
		t.Run(name, func(t *testing.T) {
			forEachTCP(t, func(t *testing.T, serve protocol) {
				sharePools(t)
				failedLate := false
				pay := httplock.New(memlock.New(), user)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					if tt.beginsBody {
						w.WriteHeader(http.StatusOK)
						fmt.Fprint(w, "Ann's receipt")
					}
					time.Sleep(roundTrip)
					failedLate = r.Context().Err() == nil
					http.Error(w, "failed", http.StatusInternalServerError)
				}))

				routes := http.NewServeMux()
				routes.Handle("POST /pay", zerohandler.TimeoutHandler(time.Hour)(flushAtStatus(pay)))
				routes.Handle("POST /account/{order}", plainHandler(account, lastSegment))
				var h http.Handler = routes
				if tt.pooled {
					h = pool.Writers(h)
				}
				s := new(site)
				s.client, s.url = serve(t, h)

				require.Error(t, s.post("ann", "/pay", roundTrip/2).Err)
				time.Sleep(tt.bobArrives)

				bob := s.post("bob", "/account/2", time.Hour)
				require.NoError(t, bob.Err)
				assert.True(t, failedLate)
				assert.Equal(t, "bob has order 2", bob.Text)
				assert.Empty(t, bob.Header.Get("Set-Cookie"))
			})
		})
	}
}
