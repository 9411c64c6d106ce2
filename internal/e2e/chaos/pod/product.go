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
	"github.com/reqlock/reqlock/internal/stores"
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
	redis    lock.Locker // store for the features that need Redis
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
	p := &product{redis: store, sharer: join.New(nil), recorder: must(replay.For(store, retention)), slotTTL: history.TTL}
	p.provider = &http.Client{Transport: quota.Transport(nil)}
	switch config.Backend {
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
		p.locks = store
		p.sharer = sharerAcrossPods(store)
	}
	p.closers = append(p.closers, store.(io.Closer), p.locks.(io.Closer))
	return p
}

// sharerAcrossPods returns a Sharer that uses the same store as that of preset.Chat.
func sharerAcrossPods(l lock.Locker) *join.Sharer {
	sharer := must(join.For(l))
	directory := must(stores.Open(l)).Directory
	if sharer.Across() || directory == nil {
		return sharer
	}
	directory.Subscribe()
	return must(join.For(directory))
}

func connectRedis(config history.PodConfig) (lock.Locker, error) {
	clients := redisClients(config)
	isQuorum := config.Backend == "quorum"
	if config.Locker == history.Redsynclock {
		if isQuorum {
			return redsynclock.NewQuorum(clients)
		}
		return redsynclock.New(clients[0])
	}

	// By default, the longer TTL of the route Busy would extend the grace period into the next fault.
	// That route needs no grace period, because its handlers never run during a restart.
	options := []redislock.Option{redislock.WithRestartGrace(config.Grace())}
	if config.Backend == "singleshard" {
		options = append(options, redislock.WithSingleShard())
	}
	if isQuorum {
		return redislock.NewQuorum(clients, options...)
	}
	return redislock.New(clients[0], options...)
}

// redisClients returns one client, or one for each master of a quorum. Those for Sentinel and a
// Cluster have the options of docs/operation/redis.md.
func redisClients(config history.PodConfig) (clients []redis.UniversalClient) {
	dial := proxies(config.Proxies).dial
	switch config.Backend {
	case "singleshard": // the small pool makes concurrent calls form batches
		return append(clients, redis.NewClient(&redis.Options{Addr: config.Redis[0], Dialer: dial, PoolSize: 2}))
	case "sentinel":
		return append(clients, redis.NewFailoverClient(&redis.FailoverOptions{
			MasterName: config.Master, SentinelAddrs: config.Redis, Dialer: dial,
			DialTimeout: time.Second, ReadTimeout: time.Second, DialerRetries: 1, MaxRetries: -1,
		}))
	case "cluster":
		return append(clients, redis.NewClusterClient(&redis.ClusterOptions{
			Addrs: config.Redis, Dialer: dial,
			DialTimeout: time.Second, ReadTimeout: time.Second, DialerRetries: 1,
		}))
	}
	for _, addr := range config.Redis {
		clients = append(clients, redis.NewClient(&redis.Options{Addr: addr, Dialer: dial}))
	}
	return clients
}

// proxies redirects connections in the dialer, because Sentinel and Cluster
// announce the real addresses of their servers.
type proxies map[string]string

func (p proxies) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, network, cmp.Or(p[addr], addr))
}
