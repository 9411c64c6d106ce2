package docstest_test

import (
	"net/http"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// These functions compile the code in docs/operation/redis.md and docs/operation/outages.md.

func _() []redis.UniversalClient {
	single := redis.NewClient(&redis.Options{Addr: "localhost:6379"})
	sentinel := redis.NewFailoverClient(&redis.FailoverOptions{
		MasterName:    "mymaster",
		SentinelAddrs: []string{"s1:26379", "s2:26379", "s3:26379"},
		DialTimeout:   time.Second,
		ReadTimeout:   time.Second,
	})
	cluster := redis.NewClusterClient(&redis.ClusterOptions{Addrs: []string{"n1:6379", "n2:6379"}})
	return []redis.UniversalClient{single, sentinel, cluster}
}

func _(locks lock.Locker, key keyfuncs.Func) func(http.Handler) http.Handler {
	local := memlock.New() // share it between all guards of a Locker
	guard := httplock.New(locks, key,
		middleware.WithOutageWait(5*time.Second), // wait for the store first
		middleware.WithFallback(local))           // then lock only inside this pod
	return guard
}
