package main

import (
	"cmp"
	"context"
	"io"
	"net"
	"net/http"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/zklock"
)

const retention = time.Hour

// A product holds the parts of reqlock from which the guards are built.
type product struct {
	locks    lock.Locker
	redis    *redislock.Locker // store for the features that need Redis
	sharer   middleware.Sharer
	recorder middleware.Recorder
	options  []middleware.Option // additional options of every guard

	provider *http.Client // client for model calls
	closers  []io.Closer  // in the order of a shutdown

	poolSuffix string // end of the name of each pool
	slotTTL    time.Duration

	// PostgreSQL only.
	db            *pgxpool.Pool
	transactional middleware.Recorder
}

func connect(config history.PodConfig) *product {
	dial := proxies(config.Proxies).dial
	store := must(connectRedis(config))
	p := &product{redis: store, sharer: join.New(nil), recorder: replay.New(store, retention), slotTTL: history.TTL}
	p.provider = &http.Client{Transport: quota.Transport(nil)}
	switch config.Backend {
	case "redsync":
		p.locks = must(redsynclock.New(redis.NewClient(&redis.Options{Addr: config.Redis[0], Dialer: dial})))
	case "postgres":
		pool := must(pgxpool.ParseConfig(config.Postgres))
		pool.ConnConfig.DialFunc = dial
		pool.ConnConfig.ValidateConnect = pgconn.ValidateConnectTargetSessionAttrsReadWrite
		p.db = must(pgxpool.NewWithConfig(context.Background(), pool))
		records := must(pglock.NewStore(p.db))
		p.locks, p.recorder = must(pglock.New(p.db)), replay.NewWithStore(records, retention)
		p.closers = append(p.closers, records)
		p.transactional = replay.NewWithStore(records, retention, replay.WithTransactions())
	case "zookeeper":
		var servers []string
		for _, addr := range config.ZooKeeper {
			servers = append(servers, config.Proxies[addr])
		}
		p.locks = must(zklock.New(servers, zklock.WithSessionTimeout(history.SessionTimeout)))
	default:
		p.locks, p.sharer = store, join.New(store)
	}
	p.closers = append(p.closers, store, p.locks.(io.Closer))
	return p
}

func connectRedis(config history.PodConfig) (*redislock.Locker, error) {
	dial := proxies(config.Proxies).dial
	// By default, the longer TTL of the route Busy would extend the grace period into the next fault.
	// That route needs no grace period, because its handlers never run during a restart.
	grace := redislock.WithRestartGrace(history.TTL)
	switch config.Backend {
	case "singleshard": // the small pool makes concurrent calls form batches
		return redislock.New(redis.NewClient(&redis.Options{Addr: config.Redis[0], Dialer: dial, PoolSize: 2}), redislock.WithSingleShard(), grace)
	case "sentinel":
		return redislock.New(redis.NewFailoverClient(&redis.FailoverOptions{
			MasterName: config.Master, SentinelAddrs: config.Redis,
			Dialer: dial, DialTimeout: time.Second, ReadTimeout: time.Second,
		}), grace)
	case "cluster":
		return redislock.New(redis.NewClusterClient(&redis.ClusterOptions{Addrs: config.Redis, Dialer: dial}), grace)
	case "quorum":
		var masters []redis.UniversalClient
		for _, addr := range config.Redis {
			masters = append(masters, redis.NewClient(&redis.Options{Addr: addr, Dialer: dial}))
		}
		return redislock.NewQuorum(masters, grace)
	default:
		return redislock.New(redis.NewClient(&redis.Options{Addr: config.Redis[0], Dialer: dial}), grace)
	}
}

// proxies redirects connections in the dialer, because Sentinel and Cluster
// announce the real addresses of their servers.
type proxies map[string]string

func (p proxies) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, network, cmp.Or(p[addr], addr))
}
