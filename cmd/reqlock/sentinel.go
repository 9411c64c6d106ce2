package main

import (
	"context"
	"net"
	"strings"

	"github.com/redis/go-redis/v9"
)

// A sentinel is what the check has read about one sentinel.
type sentinel struct {
	addr      string
	err       error // the reason why the sentinel was not read
	downAfter string
}

// An instance is a sentinel's description of a server or of another sentinel.
type instance map[string]string

func (i instance) addr() string { return net.JoinHostPort(i["ip"], i["port"]) }

func (i instance) downError() error {
	if strings.Contains(i["flags"], "s_down") {
		return errMarkedDown
	}
	return nil
}

func (i instance) server() *server {
	return &server{addr: i.addr(), err: i.downError(), neverPromoted: i["slave-priority"] == "0"}
}

// askSentinel lists the master, the replicas and the sentinels.
func askSentinel(ctx context.Context, t target, addr string) (*deployment, error) {
	client := t.sentinelClient(addr)
	defer client.Close()

	master, err := client.Master(ctx, t.masterName).Result()
	if err != nil {
		return nil, t.explainSentinel(err)
	}
	replicas, err := client.Replicas(ctx, t.masterName).Result()
	if err != nil {
		return nil, t.explainSentinel(err)
	}
	others, err := client.Sentinels(ctx, t.masterName).Result()
	if err != nil {
		return nil, t.explainSentinel(err)
	}

	sh := &shard{master: instance(master).server()}
	for _, replica := range replicas {
		sh.replicas = append(sh.replicas, instance(replica).server())
	}

	sentinels := []*sentinel{{addr: addr}}
	for _, other := range others {
		sentinels = append(sentinels, &sentinel{addr: instance(other).addr(), err: instance(other).downError()})
	}
	return &deployment{topology: withSentinel, shards: []*shard{sh}, sentinels: sentinels, quorum: number(master["quorum"])}, nil
}

// read fetches the sentinel's own setting, because SENTINEL SET changes only one sentinel.
func (s *sentinel) read(ctx context.Context, t target) {
	client := t.sentinelClient(s.addr)
	defer client.Close()

	master, err := client.Master(ctx, t.masterName).Result()
	if err != nil {
		s.err = t.explainSentinel(err)
		return
	}
	s.downAfter = master[string(downAfter)]
}

// explainSentinel is like explain, for an error from a sentinel.
func (t target) explainSentinel(err error) error {
	switch {
	case redis.IsPermissionError(err):
		return visitError{"the sentinel's user lacks a right; allow +sentinel|master +sentinel|replicas +sentinel|sentinels", err}
	case redis.HasErrorPrefix(err, "No such master"):
		return visitError{"the sentinel has no master with this master_name; SENTINEL MASTERS lists the names", err}
	case redis.HasErrorPrefix(err, "unknown command"):
		return visitError{"the address is not a sentinel's; use a sentinel's port, or remove master_name", err}
	case isLoginError(err):
		return visitError{"the sentinel refuses the login; pass the sentinels' login as user:password@ or :password@ before the host, percent-encoded", err}
	default:
		return t.explain(err)
	}
}
