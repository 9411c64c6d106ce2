package docstest_test

import (
	"errors"
	"net/http"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// These functions compile the code in docs/operation/redis.md and docs/operation/outages.md.

func sampleClients() (*redis.Client, *redis.Client, *redis.ClusterClient) {
	single := redis.NewClient(&redis.Options{Addr: "localhost:6379"})
	sentinel := redis.NewFailoverClient(&redis.FailoverOptions{
		MasterName:    "mymaster",
		SentinelAddrs: []string{"s1:26379", "s2:26379", "s3:26379"},
		DialTimeout:   time.Second,
		ReadTimeout:   time.Second,
		DialerRetries: 1,
		MaxRetries:    -1,
	})
	cluster := redis.NewClusterClient(&redis.ClusterOptions{
		Addrs:         []string{"n1:6379", "n2:6379"},
		DialTimeout:   time.Second,
		ReadTimeout:   time.Second,
		DialerRetries: 1,
	})
	return single, sentinel, cluster
}

var _ = sampleClients // only the full tier calls it

func _(locks lock.Locker, key keyfuncs.Func) func(http.Handler) http.Handler {
	local := memlock.New() // share it between all guards of a Locker
	guarded := httplock.New(locks, key,
		middleware.WithOutageWait(5*time.Second), // wait for the store first
		middleware.WithFallback(local))           // then lock only inside this pod
	return guarded
}

func openQuorum(addrs []string) (*redsynclock.Locker, []redis.UniversalClient, error) {
	var clients []redis.UniversalClient
	for _, addr := range addrs { // three or more servers
		clients = append(clients, redis.NewClient(&redis.Options{Addr: addr}))
	}
	locks, err := redsynclock.NewQuorum(clients) // or redislock.NewQuorum, which also has fences
	return locks, clients, err
}

func TestQuorumGrantsAKey(t *testing.T) {
	var addrs []string
	for _, server := range redistest.StartMasters(t, 3) {
		addrs = append(addrs, server.Addr())
	}
	locks, clients, err := openQuorum(addrs)
	require.NoError(t, err)
	for _, client := range clients {
		t.Cleanup(func() { _ = client.Close() })
	}
	defer locks.Close()

	handler := httplock.New(locks, keyfuncs.Path)(respondWith(http.StatusCreated))
	require.Equal(t, http.StatusCreated, call(handler, "POST /").Code)
}

func clientFromURL(redisURL string) (*redis.Client, error) {
	options, err := redis.ParseURL(redisURL) // such as rediss://user:password@host:6379
	if err != nil {
		return nil, errors.New("the Redis URL is invalid") // err can contain the password
	}
	rdb := redis.NewClient(options)
	return rdb, nil
}

func TestLockerLogsInWithThePasswordOfTheURL(t *testing.T) {
	server := redistest.Start(t)
	require.NoError(t, server.Client().ConfigSet(t.Context(), "requirepass", "se/cret").Err())

	_, err := clientFromURL("redis://default:se/cret@" + server.Addr())
	require.Error(t, err)
	assert.NotContains(t, err.Error(), "cret")

	rdb, err := clientFromURL("redis://default:se%2Fcret@" + server.Addr())
	require.NoError(t, err)
	defer rdb.Close()
	locks, err := redsynclock.New(rdb)
	require.NoError(t, err)
	defer locks.Close()

	handler := httplock.New(locks, keyfuncs.Path)(respondWith(http.StatusCreated))
	assert.Equal(t, http.StatusCreated, call(handler, "POST /").Code)
}
