//go:build !premerge

package stalls_test

import (
	"errors"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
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
