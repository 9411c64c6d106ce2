package middleware_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"runtime"
	"testing"
	"time"
	"weak"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

func TestCloseWaitsForHandlersWhoseClientHasLeft(t *testing.T) {
	const closes = 2 * time.Second

	for name, tt := range map[string]struct {
		opts            guardOptions
		timeoutHandler  bool // instead of HTTP/2
		onlyStores      bool // whether the guard locks on another Locker
		stays           bool // whether the client stays connected
		needs, waits    time.Duration
		handlerFinishes bool
	}{
		"HTTP/2":           {needs: 5 * time.Second, waits: 3 * time.Second, handlerFinishes: true},
		"TimeoutHandler":   {timeoutHandler: true, needs: 5 * time.Second, waits: 3 * time.Second, handlerFinishes: true},
		"WithDetach":       {opts: guardOptions{middleware.WithDetach(time.Minute)}, needs: 5 * time.Second, waits: 3 * time.Second, handlerFinishes: true},
		"WithJoin":         {opts: guardOptions{middleware.WithJoin(join.New(nil))}, needs: 5 * time.Second, waits: 3 * time.Second, handlerFinishes: true},
		"separate store":   {onlyStores: true, needs: 5 * time.Second, waits: 3 * time.Second, handlerFinishes: true},
		"slow handler":     {needs: 30 * time.Second, waits: 15 * time.Second},
		"connected client": {stays: true, needs: 5 * time.Second},
		"limit of 0":       {opts: guardOptions{middleware.WithDetach(0)}, needs: 5 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				locks := sitetest.OpenLinkedLocks(t, bubble.NewStore(t, bubble.Single).NewLink())
				guard := httplock.New(locks, keyfuncs.Path, tt.opts...)
				if tt.onlyStores {
					guard = httplock.New(memlock.New(), keyfuncs.Path, middleware.WithReplay(replay.New(locks, time.Hour)))
				}
				finished := make(chan bool, 1)
				h := guard(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { finished <- base.Sleep(r.Context(), tt.needs) }))
				if tt.timeoutHandler {
					h = http.TimeoutHandler(h, time.Hour, "")
				}
				srv := sitetest.Serve(t, h, !tt.timeoutHandler)

				client, disconnect := context.WithCancel(t.Context())
				defer disconnect()
				if !tt.stays {
					time.AfterFunc(left, disconnect)
				}
				go sitetest.Post(srv.Client(), srv.URL, sitetest.Context(client), sitetest.Set("Idempotency-Key", "k"))
				time.Sleep(closes)

				start := time.Now()
				require.NoError(t, locks.Close())
				assert.InDelta(t, tt.waits.Seconds(), time.Since(start).Seconds(), 0.02)
				assert.Equal(t, tt.handlerFinishes, <-finished)
			})
		})
	}
}

func TestFinishedRequestLeavesNoMemoryInItsLockerOrItsStore(t *testing.T) {
	type sessionKey struct{}
	type session [64]byte

	bubble.Test(t, func(t *testing.T) {
		redis := bubble.NewStore(t, bubble.Single)
		locks := sitetest.OpenLinkedLocks(t, redis.NewLink())
		store := sitetest.OpenLinkedLocks(t, redis.NewLink())
		h := httplock.New(locks, keyfuncs.Path, middleware.WithReplay(replay.New(store, time.Hour)))(http.NotFoundHandler())

		value := new(session)
		retained := weak.Make(value)
		r := httptest.NewRequestWithContext(context.WithValue(t.Context(), sessionKey{}, value), http.MethodPost, "/", nil)
		r.ProtoMajor = 2
		h.ServeHTTP(httptest.NewRecorder(), r)

		time.Sleep(time.Minute)
		runtime.GC()
		assert.Nil(t, retained.Value())
	})
}
