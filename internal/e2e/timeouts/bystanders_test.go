//go:build !premerge

package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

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
				t.Logf("after %d timeouts, %d next requests failed and %d got a denial", l.timeouts.Load(), l.nextFailed.Load(), l.nextDenied.Load())
			})
		}
	}
}

// A load has rounds of one request to a route, and one request of a bystander.
type load struct {
	t          *testing.T
	url, route string

	timeouts   atomic.Int64
	nextFailed atomic.Int64
	nextDenied atomic.Int64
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
				l.checkBystander(bystander, fmt.Sprint("bystander ", round))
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
		l.checkNextRequest(client, "next after "+user)
	}
}

func (l *load) checkBystander(client *http.Client, user string) {
	got := l.echo(client, user)
	assert.NoError(l.t, got.Err)
	assert.Equal(l.t, bodyFor(user), got.Text)
}

// checkNextRequest uses the connection of a timeout. That request must never get a handler's output,
// but "A second goroutine" in architecture.md allows it to fail or to get a denial.
func (l *load) checkNextRequest(client *http.Client, user string) {
	got := l.echo(client, user)
	switch {
	case got.Err != nil:
		l.nextFailed.Add(1)
	case strings.Contains(got.Text, `"reason":"failed"`):
		l.nextDenied.Add(1)
	default:
		assert.Equal(l.t, bodyFor(user), got.Text)
	}
}

func (l *load) echo(client *http.Client, user string) sitetest.Answer {
	return sitetest.Post(client, l.url+"/echo", sitetest.Set("X-User", user))
}
