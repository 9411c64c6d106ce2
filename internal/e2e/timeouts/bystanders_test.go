package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"os/exec"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

// A bystander is another client, which calls an unguarded route while guarded requests time out or disconnect.
func TestBystandersGetOnlyTheirOwnResponses(t *testing.T) {
	// The pod has no race detector, under which net/http's pools would discard buffers at random.
	program := proctest.Build(t, "github.com/reqlock/reqlock/internal/e2e/timeouts")
	rounds := int64(500)
	if testkit.Soak {
		rounds = 10_000
	}

	for _, stack := range []string{goZero, string(sitetest.Embedding), string(sitetest.Unwrapping)} {
		for _, route := range []string{"/unguarded", "/plain", "/detach", "/maxhold", "/join", "/payments"} {
			t.Run(stack+route, func(t *testing.T) {
				addr := redistest.FreeAddr(t)
				pod := proctest.Start(t, exec.Command(program, addr, stack))
				awaitListener(t, addr)

				l := &load{t: t, url: "http://" + addr, route: route}
				l.run(rounds)
				assert.NotContains(t, pod.Output(), "panic")
				assert.NotZero(t, l.timeouts.Load())
				t.Logf("%d rounds: %d timeouts, after which %d next requests failed", rounds, l.timeouts.Load(), l.nextFailed.Load())
			})
		}
	}
}

func awaitListener(t *testing.T, addr string) {
	t.Helper()
	require.Eventually(t, func() bool {
		conn, err := net.Dial("tcp", addr)
		return err == nil && conn.Close() == nil
	}, time.Minute, 10*time.Millisecond)
}

// A load has rounds of one request to a route, and one request of a bystander.
type load struct {
	t          *testing.T
	url, route string

	timeouts   atomic.Int64
	nextFailed atomic.Int64 // requests that failed on the connection of a timeout; see architecture.md
}

func (l *load) run(rounds int64) {
	var started atomic.Int64
	var workers sync.WaitGroup
	for worker := range uint64(16) {
		workers.Go(func() {
			random := rand.New(rand.NewPCG(1, worker))
			payer := l.newClient()
			bystander := l.newClient()

			for round := started.Add(1); round <= rounds && !l.t.Failed(); round = started.Add(1) {
				patience := time.Minute
				if round%3 == 0 {
					patience = time.Duration(random.Int64N(int64(timeout)))
				}
				l.pay(payer, fmt.Sprint("payer ", round/2), patience) // Two rounds are duplicates.
				assert.NoError(l.t, l.echo(bystander, fmt.Sprint("bystander ", round)))
			}
		})
	}
	workers.Wait()
}

func (l *load) newClient() *http.Client {
	client := &http.Client{Transport: &http.Transport{}, Timeout: time.Minute}
	l.t.Cleanup(client.CloseIdleConnections)
	return client
}

// pay calls the route, and disconnects when its patience ends.
func (l *load) pay(client *http.Client, user string, patience time.Duration) {
	ctx, disconnect := context.WithTimeout(l.t.Context(), patience)
	defer disconnect()
	got := sitetest.Post(client, l.url+l.route, sitetest.Context(ctx), sitetest.Set("X-User", user), sitetest.Set("Idempotency-Key", "k"))
	if got.Err != nil {
		return
	}

	unguardedRollback := l.route == "/unguarded" && got.Text == rolledBack
	if got.StatusCode == http.StatusOK && !unguardedRollback {
		assert.Equal(l.t, bodyFor(user), got.Text)
	}

	if got.StatusCode == http.StatusServiceUnavailable {
		l.timeouts.Add(1)
		if err := l.echo(client, "next after "+user); err != nil {
			l.nextFailed.Add(1)
		}
	}
}

// echo checks that a response belongs to user, if one arrives.
func (l *load) echo(client *http.Client, user string) error {
	got := sitetest.Post(client, l.url+"/echo", sitetest.Set("X-User", user))
	if got.Err == nil {
		assert.Equal(l.t, bodyFor(user), got.Text)
	}
	return got.Err
}
