package redislockers_test

import (
	"context"
	"fmt"
	"net"
	"testing"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
)

// lockOf has the Redis key of the lock "job", by Locker.
var lockOf = map[string]string{"redislock": "reqlock:{job}:lock", "redsynclock": "reqlock:mutex:job"}

// masters are the servers of a quorum. Unlike bubble.Quorum, they can have any number.
type masters []*bubble.Store

func startMasters(t *testing.T, count int) (ms masters) {
	for range count {
		ms = append(ms, bubble.NewStore(t, bubble.Single))
	}
	return ms
}

// connect returns the clients and the links of one pod, by master.
func (ms masters) connect(t *testing.T) (clients []redis.UniversalClient, links []*bubble.Link) {
	for i, master := range ms {
		link := master.NewLink()
		o := link.Options()
		addr := o.Addr
		o.Addr = fmt.Sprintf("master-%d:6379", i)
		o.Dialer = func(ctx context.Context, network, _ string) (net.Conn, error) { return link.Dial(ctx, network, addr) }
		client := redis.NewClient(o)
		t.Cleanup(func() { _ = client.Close() })

		clients = append(clients, client)
		links = append(links, link)
	}
	return clients, links
}

// setTokens gives the lock "job" to a token on each master. An empty token frees the lock.
func (ms masters) setTokens(t *testing.T, kind string, tokens ...string) {
	for i, token := range tokens {
		server := ms[i].Servers[0]
		if token == "" {
			server.Del(lockOf[kind])
		} else {
			require.NoError(t, server.Set(lockOf[kind], token))
		}
	}
}
