package middleware_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/slots"
)

// An overloadHook fails the commands that contain its text, as an overloaded process does.
type overloadHook string

func (overloadHook) DialHook(next redis.DialHook) redis.DialHook { return next }

func (overloadHook) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return next
}

func (text overloadHook) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, cmd redis.Cmder) error {
		for _, arg := range cmd.Args() {
			if key, ok := arg.(*string); ok {
				arg = *key
			}
			if strings.Contains(fmt.Sprint(arg), string(text)) {
				return lag.ErrOverloaded
			}
		}
		return next(ctx, cmd)
	}
}

func TestOverloadSelectsNoFallback(t *testing.T) {
	t.Parallel()

	for _, keySuffix := range []string{"}:lock", "}:slots", "}:quota", "}:replay"} {
		t.Run(keySuffix[2:], func(t *testing.T) {
			var events guardtest.Events
			client := redis.NewClient(&redis.Options{Addr: redistest.Start(t).Addr()})
			defer client.Close()
			client.AddHook(overloadHook(keySuffix))
			locks, err := redislock.New(client, redislock.WithObserver(events.Observe))
			require.NoError(t, err)
			defer locks.Close()

			pool, err := slots.New(locks, slots.Config{Name: "model", Size: 1})
			require.NoError(t, err)
			user := keyfuncs.Const("user")
			limits := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Requests(10, time.Minute)} }
			guard := httplock.New(locks, user, middleware.WithObserver(events.Observe), middleware.WithFallback(memlock.New()),
				middleware.WithSlots(pool, user), middleware.WithQuota(quota.New(locks, user, limits)), middleware.WithReplay(replay.New(locks, time.Hour)))

			w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
			r.Header.Set("Idempotency-Key", "k")
			guard(http.NotFoundHandler()).ServeHTTP(w, r)

			require.Equal(t, http.StatusServiceUnavailable, w.Code)
			require.Equal(t, []lock.Unprotected{{Feature: "guard", Cause: "overloaded"}}, guardtest.Of[lock.Unprotected](&events))
			require.Empty(t, guardtest.Of[lock.BackendFailed](&events))
		})
	}
}
