package redistest

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"testing"

	"github.com/redis/go-redis/v9"
)

// masterName is the name of the master in the sentinels' configuration. It differs from the name
// in the manual, so that a test notices if a sample works only with that name.
const masterName = "main"

// A Sentinel is one master with two replicas, monitored by three sentinels with a quorum of two.
// Name, Addrs, Servers and Client may be called from any goroutine. The other methods must be
// called from the test's goroutine, like those of [Server].
type Sentinel struct {
	t         testing.TB
	passwords Passwords
	servers   []*Server
	sentinels []*Server
}

// StartSentinel starts three servers and three sentinels, and stops them when the test ends. It
// returns when the replicas are in sync and all processes have discovered each other. Each config
// is a line of redis.conf for the three servers, as in [Start].
//
// The timeouts are as short as a busy machine allows. A master is down after 1 s without a reply
// (Redis's default is 30 s). If a replaced master still acts as a master, it becomes a replica
// about 3 s after the sentinels see it (by default 8 to 18 s). Until then it accepts writes, which
// are lost.
//
// If [Server.Restart] restarts a master within that second, it stays the master. Its replicas then
// discard the data that the master has lost.
func StartSentinel(t testing.TB, config ...string) *Sentinel {
	t.Helper()
	return StartSentinelWithPasswords(t, Passwords{}, config...)
}

// Passwords holds the passwords of the default user. An empty string means no password.
type Passwords struct{ Servers, Sentinels string }

// StartSentinelWithPasswords is like [StartSentinel], but the processes require passwords. The
// clients of [Sentinel.Client] and [Server.Client] send them.
func StartSentinelWithPasswords(t testing.TB, passwords Passwords, config ...string) *Sentinel {
	t.Helper()
	config = slices.Concat(replicated, config)
	if passwords.Servers != "" {
		config = append(config, "requirepass "+passwords.Servers, "masterauth "+passwords.Servers)
	}
	s := &Sentinel{t: t, passwords: passwords, servers: start(t, 3, standalone, config)}
	s.replicate()
	s.sentinels = start(t, 3, sentinel, s.sentinelConfig())

	// Sentinels discover each other through published messages. The first PING must be sent long
	// before down-after passes, or every new connection briefly appears to be down. However, a
	// replica can be promoted only if its last INFO reply, requested once a second, is newer than
	// five ping periods.
	s.tune("publish-period", 100, "ping-period", 400)
	eventually(t, "sentinels", s.complete)
	s.tune("publish-period", 500, "info-period", 1000, "tilt-period", 2000)
	return s
}

func (s *Sentinel) sentinelConfig() []string {
	config := []string{
		fmt.Sprintf("sentinel monitor %s 127.0.0.1 %d 2", masterName, s.servers[0].port),
		"sentinel down-after-milliseconds " + masterName + " 1000",
		"sentinel failover-timeout " + masterName + " 3000",
		"sentinel parallel-syncs " + masterName + " 2",
	}
	if s.passwords.Servers != "" {
		config = append(config, "sentinel auth-pass "+masterName+" "+s.passwords.Servers)
	}
	if s.passwords.Sentinels != "" {
		config = append(config, "requirepass "+s.passwords.Sentinels)
	}
	return config
}

// replicate makes the other servers replicas of the first, and saves that in their configuration.
func (s *Sentinel) replicate() {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()

	master, replicas := s.servers[0], s.servers[1:]
	for _, r := range replicas {
		if err := errors.Join(
			r.client.ReplicaOf(ctx, "127.0.0.1", fmt.Sprint(master.port)).Err(),
			r.client.ConfigRewrite(ctx).Err(),
		); err != nil {
			s.t.Fatalf("redistest: make %s a replica: %v", r.Addr(), err)
		}
	}
	eventually(s.t, "replicas", func() error { return inSync(ctx, master, replicas...) })
}

// tune sets internal periods of the sentinels, in milliseconds, with SENTINEL DEBUG. Redis 6.2
// lacks the command and keeps its slower defaults.
func (s *Sentinel) tune(periods ...any) {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	for _, srv := range s.sentinels {
		err := srv.client.Do(ctx, append([]any{"sentinel", "debug"}, periods...)...).Err()
		if err != nil && !redis.HasErrorPrefix(err, "Unknown subcommand") {
			s.t.Fatalf("redistest: set %v of a sentinel: %v", periods, err)
		}
	}
}

// complete returns nil once each sentinel is connected to the other five processes and reports
// them as healthy.
func (s *Sentinel) complete() error {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()

	for _, srv := range s.sentinels {
		replicas, err := listInstances(ctx, srv, "replicas")
		if err != nil {
			return err
		}
		others, err := listInstances(ctx, srv, "sentinels")
		if err != nil {
			return err
		}

		// An instance that is down or not yet connected has additional flags.
		replicas = slices.DeleteFunc(replicas, func(r map[string]string) bool {
			return r["flags"] != "slave" || r["master-link-status"] != "ok"
		})
		others = slices.DeleteFunc(others, func(o map[string]string) bool { return o["flags"] != "sentinel" })
		n, m := len(replicas), len(others)
		if n != len(s.servers)-1 || m != len(s.sentinels)-1 {
			return fmt.Errorf("a sentinel lists %d replicas and %d other sentinels", n, m)
		}
	}
	return nil
}

// known returns a sentinel's list of the master's replicas or sentinels.
func listInstances(ctx context.Context, sentinel *Server, kind string) ([]map[string]string, error) {
	cmd := redis.NewMapStringStringSliceCmd(ctx, "sentinel", kind, masterName)
	_ = sentinel.client.Process(ctx, cmd)
	return cmd.Result()
}

// Name returns the master's name, for [redis.FailoverOptions].
func (s *Sentinel) Name() string { return masterName }

// Addrs returns the addresses of the sentinels.
func (s *Sentinel) Addrs() []string { return addrs(s.sentinels) }

// Servers returns the three redis-servers, the first master first.
func (s *Sentinel) Servers() []*Server { return slices.Clone(s.servers) }

// Sentinels returns the three sentinels, in the order of Addrs.
func (s *Sentinel) Sentinels() []*Server { return slices.Clone(s.sentinels) }

// Master returns the server that most responding sentinels name as the master. It may be down.
func (s *Sentinel) Master() *Server {
	s.t.Helper()
	var master *Server
	eventually(s.t, "a master", func() error {
		named := s.named()
		votes := make(map[*Server]int)
		for _, srv := range named {
			if votes[srv]++; 2*votes[srv] > len(named) {
				master = srv
				return nil
			}
		}
		return fmt.Errorf("%d sentinels respond, but they do not agree", len(named))
	})
	return master
}

// Replicas returns all servers except the master.
func (s *Sentinel) Replicas() []*Server {
	s.t.Helper()
	master := s.Master()
	return slices.DeleteFunc(s.Servers(), func(srv *Server) bool { return srv == master })
}

// AwaitMaster waits until all responding sentinels name the same master other than not, and that
// server reports the master role. It returns that server.
func (s *Sentinel) AwaitMaster(not *Server) *Server {
	s.t.Helper()
	var master *Server
	eventually(s.t, "another master", func() error {
		named := slices.Collect(maps.Values(s.named()))
		if len(named) < 2 || slices.ContainsFunc(named, func(srv *Server) bool { return srv == not || srv != named[0] }) {
			return fmt.Errorf("the sentinels name %v", addrs(named))
		}
		master = named[0]

		ctx, cancel := context.WithTimeout(context.Background(), replyTimeout)
		defer cancel()
		role, err := master.client.Do(ctx, "role").Slice()
		if err == nil && role[0] != "master" {
			err = fmt.Errorf("%s is a %v", master.Addr(), role[0])
		}
		return err
	})
	return master
}

// Failover begins a planned failover (SENTINEL FAILOVER), which takes a second or two. AwaitMaster
// waits for its end.
func (s *Sentinel) Failover() {
	s.t.Helper()
	eventually(s.t, "a sentinel to begin a failover", func() error {
		// A sentinel that still lists a replica as a master would undo the failover.
		for _, srv := range s.sentinels {
			if err := settled(srv); err != nil {
				return err
			}
		}

		ctx, cancel := context.WithTimeout(context.Background(), replyTimeout)
		defer cancel()
		return s.sentinels[0].client.Do(ctx, "sentinel", "failover", masterName).Err()
	})
}

// settled returns nil if the sentinel reports each replica as down or in sync.
func settled(sentinel *Server) error {
	ctx, cancel := context.WithTimeout(context.Background(), replyTimeout)
	defer cancel()
	replicas, err := listInstances(ctx, sentinel, "replicas")
	for _, r := range replicas {
		down := strings.Contains(r["flags"], "s_down")
		inSync := r["flags"] == "slave" && r["role-reported"] == "slave" && r["master-link-status"] == "ok"
		if !down && !inSync {
			return fmt.Errorf("%s is neither down nor in sync", r["name"])
		}
	}
	return err
}

// Client returns a client that follows the master. It is closed when the test
// ends.
func (s *Sentinel) Client(opts ...func(*redis.FailoverOptions)) *redis.Client {
	o := &redis.FailoverOptions{
		MasterName:       masterName,
		SentinelAddrs:    s.Addrs(),
		Password:         s.passwords.Servers,
		SentinelPassword: s.passwords.Sentinels,
	}
	for _, opt := range opts {
		opt(o)
	}
	c := redis.NewFailoverClient(o)
	s.t.Cleanup(func() { _ = c.Close() })
	return c
}

// named returns the master according to each responding sentinel.
func (s *Sentinel) named() map[*Server]*Server {
	return askAll(s.sentinels, func(ctx context.Context, c *redis.Client) (*Server, error) {
		addr, err := c.Do(ctx, "sentinel", "get-master-addr-by-name", masterName).StringSlice()
		if err != nil {
			return nil, err
		}
		return at(s.servers, net.JoinHostPort(addr[0], addr[1]))
	})
}
