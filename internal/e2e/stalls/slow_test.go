package stalls_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/resume"
	"github.com/reqlock/reqlock/middleware/slots"
	"github.com/reqlock/reqlock/middleware/zklock"
)

func openLocker(t *testing.T, locker string, addrs []string) lock.Locker {
	var clients []redis.UniversalClient
	for _, addr := range addrs {
		clients = append(clients, opened(redis.NewClient(&redis.Options{Addr: addr}), nil)(t))
	}
	switch locker {
	case "redislock":
		return opened(redislock.New(clients[0]))(t)
	case "redislock-quorum":
		return opened(redislock.NewQuorum(clients))(t)
	case "redsynclock":
		return opened(redsynclock.New(clients[0]))(t)
	case "redsynclock-quorum":
		return opened(redsynclock.NewQuorum(clients))(t)
	case "pglock":
		return opened(pglock.New(pgtest.Pool(t, addrs[0])))(t)
	}
	return opened(zklock.New(addrs))(t)
}

func TestRunningHandlersOutlastASlowStore(t *testing.T) {
	const handlers, roundTrip = 20, 800 * time.Millisecond
	for _, locker := range distributedLockers {
		t.Run(locker, func(t *testing.T) {
			t.Parallel()
			s, server := &service{t: t}, redistest.Start(t)
			locks := openLocker(t, locker, startServers(t, locker, s.proxy))
			store := openLocker(t, "redislock", []string{s.proxy(server.Addr())}).(*redislock.Locker)
			pool, err := slots.New(store, slots.Config{Name: "model", Size: handlers})
			require.NoError(t, err)
			user, oneAtATime := keyfuncs.Header("X-User"), []quota.Limit{quota.Concurrent(1)}
			limits := func(*http.Request) []quota.Limit { return oneAtATime }
			guard := httplock.New(locks, user, middleware.WithOutageWait(5*time.Second), middleware.WithSlots(pool, user),
				middleware.WithResume(resume.New(store), user), middleware.WithQuota(quota.New(store, user, limits)))

			started, finish := make(chan struct{}, handlers), make(chan struct{})
			srv := sitetest.Serve(t, guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("Content-Type", "text/event-stream")
				_, _ = io.WriteString(w, "data: first\n\n")
				started <- struct{}{}
				select {
				case <-finish:
					_, _ = io.WriteString(w, "data: last\n\n")
				case <-r.Context().Done():
					t.Errorf("a handler was stopped: %v", context.Cause(r.Context()))
				}
			})), false)
			var clients sync.WaitGroup
			for i := range handlers {
				clients.Go(func() {
					answer := sitetest.Post(srv.Client(), srv.URL, sitetest.Set("X-User", fmt.Sprint(i)))
					assert.True(t, strings.Contains(answer.Text, "last"), "user %d: %q, %v", i, answer.Text, answer.Err)
					started <- struct{}{} // A rejected request must not block the test.
				})
				<-started
			}

			s.delay(roundTrip / 2)
			defer s.delay(0)
			time.Sleep(testkit.Size(12*time.Second, 20*time.Second)) // longer than every TTL
			assert.Len(t, server.Keys("*:running"), handlers, "the streams can be resumed")
			_, err = quota.New(sitetest.OpenLocks(t, server), user, limits).Reserve(t.Context(), "0", oneAtATime, 0)
			assert.ErrorIs(t, err, quota.ErrExceeded, "the reservation still counts")
			close(finish)
			clients.Wait()
		})
	}
}

func TestEarlierAttemptIsNotContention(t *testing.T) {
	for _, locker := range distributedLockers {
		t.Run(locker, func(t *testing.T) {
			t.Parallel()
			s := &service{t: t}
			locks := openLocker(t, locker, startServers(t, locker, s.proxy))
			try := func() error {
				lease, err := locks.Acquire(t.Context(), "key", lock.Options{})
				if err != nil {
					return err
				}
				return lease.Release(t.Context())
			}
			reachStore := func() {
				require.Eventually(t, func() bool {
					err := try()
					assert.NotErrorIs(t, err, lock.ErrBusy)
					return !errors.Is(err, lock.ErrUnavailable)
				}, 10*time.Second, time.Millisecond)
			}
			reachStore()
			s.hold(true)
			require.ErrorIs(t, try(), lock.ErrUnavailable)
			s.hold(false) // The store now grants the key to the attempt that has failed.
			reachStore()
		})
	}
}

func (s *service) delay(oneWay time.Duration) {
	for _, p := range s.proxies {
		p.Delay(oneWay)
	}
}
