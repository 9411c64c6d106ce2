package docstest_test

import (
	"database/sql"
	"net/http"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// These functions compile the code in docs/operation/redis.md, docs/operation/outages.md and docs/reference/guarantees.md.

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

func _(db *sql.DB, r *http.Request) (sql.Result, error) {
	lease, _ := lock.From(r.Context())
	result, err := db.ExecContext(r.Context(),
		"UPDATE orders SET paid = true, fence = $2 WHERE id = $1 AND NOT paid AND fence <= $2",
		r.PathValue("id"), lease.Fence())
	return result, err
}
