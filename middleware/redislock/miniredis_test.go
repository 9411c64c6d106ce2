package redislock_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// This example tests a guarded handler without a redis-server. A pod dies while it holds the
// key, and the test advances the clock until the TTL frees the key.
//
// Use ClockTTL and SetTime instead of FastForward, because the scripts also read TIME. A Locker
// renews its leases in real time, so advancing the clock by a TTL also ends the leases of live
// pods.
func Example_miniredis() {
	server, now := miniredis.NewMiniRedis(), time.Now()
	server.ClockTTL(true) // Keys expire by the clock that TIME reads.
	server.SetTime(now)   // That clock stops until the next SetTime.
	if err := server.Start(); err != nil {
		fmt.Println(err)
		return
	}
	defer server.Close()

	rdb := redis.NewClient(&redis.Options{Addr: server.Addr()})
	defer rdb.Close()
	pod, _ := redislock.New(rdb)
	locks, _ := redislock.New(rdb)
	defer locks.Close()

	guard := httplock.New(locks, keyfuncs.Header("X-User-ID"), middleware.WithWait(0))
	handler := guard(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, "done")
	}))

	post := func() {
		r := httptest.NewRequest(http.MethodPost, "/messages", nil)
		r.Header.Set("X-User-ID", "alice")
		w := httptest.NewRecorder()
		handler.ServeHTTP(w, r)
		fmt.Println(w.Code)
	}

	_, err := pod.Acquire(context.Background(), "alice", lock.Options{TTL: lock.DefaultTTL})
	fmt.Println(err)
	_ = pod.Close() // the lease is not released
	post()

	server.SetTime(now.Add(lock.DefaultTTL))
	post()
	// Output:
	// <nil>
	// 429
	// 200
}

func TestMiniredisStoreConformance(t *testing.T) {
	t.Parallel()
	server := miniredis.RunT(t)
	server.ClockTTL(true)
	storeConformance(t, func(t *testing.T) *redislock.Locker { return open(t, dial(t, server.Addr())) })
}
