package redistest

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
)

const (
	// failoverTimeout is the time limit for a failover. A tied election is repeated, on a busy
	// machine more than once.
	failoverTimeout = 60 * time.Second

	// replyTimeout is how long a server may take to reply to a topology query before it counts as
	// down.
	replyTimeout = 500 * time.Millisecond
)

// replicated is the configuration of replicating servers. It removes Redis's default delays of
// several seconds.
var replicated = []string{
	"repl-diskless-sync yes",
	"repl-diskless-sync-delay 0",
	"repl-ping-replica-period 1",
	// Otherwise a restarted server would load the file from its last full synchronization.
	"rdb-del-sync-files yes",
}

// eventually waits until check returns nil, and fails the test with its last
// error if it never does.
func eventually(t testing.TB, what string, check func() error) {
	t.Helper()
	deadline := time.Now().Add(failoverTimeout)
	for {
		err := check()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("redistest: wait for %s: %v", what, err)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// askAll runs query on all servers concurrently, and returns the results that arrive in time.
func askAll[A any](servers []*Server, query func(context.Context, *redis.Client) (A, error)) map[*Server]A {
	ctx, cancel := context.WithTimeout(context.Background(), replyTimeout)
	defer cancel()

	var (
		wg      sync.WaitGroup
		mu      sync.Mutex
		answers = make(map[*Server]A, len(servers))
	)

	for _, s := range servers {
		if s.down() {
			continue // The client would retry for a long time and log errors.
		}
		wg.Go(func() {
			if a, err := query(ctx, s.client); err == nil {
				mu.Lock()
				defer mu.Unlock()
				answers[s] = a
			}
		})
	}
	wg.Wait()
	return answers
}

// down reports whether the server's process has exited.
func (s *Server) down() bool {
	select {
	case <-s.proc.Exited():
		return true
	default:
		return false
	}
}

// inSync returns nil once the master and all of these replicas agree that they
// are connected and that the replicas have the data.
func inSync(ctx context.Context, master *Server, replicas ...*Server) error {
	for _, r := range replicas {
		info, err := r.client.InfoMap(ctx, "replication").Result()
		if err != nil {
			return err
		}
		if link := info["Replication"]["master_link_status"]; link != "up" {
			return fmt.Errorf("link of %s: %q", r.Addr(), link)
		}
	}

	info, err := master.client.Info(ctx, "replication").Result()
	if err != nil {
		return err
	}
	if online := strings.Count(info, "state=online"); online != len(replicas) {
		return fmt.Errorf("%d replicas online at %s", online, master.Addr())
	}
	return nil
}

// at returns the server with this address.
func at(servers []*Server, addr string) (*Server, error) {
	i := slices.IndexFunc(servers, func(s *Server) bool { return s.Addr() == addr })
	if i < 0 {
		return nil, fmt.Errorf("no server is at %q", addr)
	}
	return servers[i], nil
}

func addrs(servers []*Server) []string {
	list := make([]string, len(servers))
	for i, s := range servers {
		list[i] = s.Addr()
	}
	return list
}
