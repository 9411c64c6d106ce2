package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/pgserver/freeport"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/pglock"
)

// The test injects one fault into each wave of concurrent payments.
const waveSize, accounts = 20, 7

func TestEachPaymentIsChargedOnce(t *testing.T) {
	payments := testkit.Size(140, 1000)
	server := pgtest.Start(t)
	pool := pgtest.Pool(t, server.URL("postgres"))
	require.NoError(t, pglock.Migrate(t.Context(), pool))
	pgtest.Exec(t, server.URL("postgres"), fmt.Sprintf(`
		CREATE TABLE accounts AS SELECT (i - 1)::text AS id, 0 AS balance FROM generate_series(1, %d) i;
		CREATE TABLE charges (id serial, payment text)`, accounts))
	pods, addresses := startPods(t, server.URL("postgres"))

	receipts := make([]string, payments)
	var clients sync.WaitGroup
	t.Cleanup(clients.Wait)
	random, waves := rand.New(rand.NewPCG(1, 2)), payments/waveSize
	for wave := range waves {
		finished := make(chan struct{}, waveSize)
		for i := wave * waveSize; i < (wave+1)*waveSize; i++ {
			clients.Go(func() {
				receipts[i] = pay(t, addresses, i)
				finished <- struct{}{}
			})
		}

		for range 1 + random.IntN(waveSize/4) {
			<-finished
		}
		switch pod := pods[random.IntN(len(pods))]; {
		case wave == waves/2:
			server.Crash()
			require.NoError(t, server.Start())
			pool.Reset()
		case wave%2 == 0:
			pod.Restart()
			pod.WaitFor("listening")
		default:
			pod.Pause()
			time.Sleep(ttl + time.Duration(random.Int64N(int64(3*ttl))))
			pod.Resume()
		}

		clients.Wait()
		require.False(t, t.Failed(), "wave %d", wave)
	}

	for i, receipt := range receipts {
		var charges []string
		require.NoError(t, pool.QueryRow(t.Context(), "SELECT array_agg(id::text) FROM charges WHERE payment = $1", fmt.Sprint(i)).Scan(&charges))
		require.Equal(t, []string{receipt}, charges, "charges of payment %d", i)
		require.Equal(t, receipt, pay(t, addresses, i), "replay of payment %d", i)
	}

	var balance, stale int
	require.NoError(t, pool.QueryRow(t.Context(), "SELECT sum(balance) FROM accounts").Scan(&balance))
	assert.Equal(t, payments, balance, "a stale holder has overwritten a balance")

	for _, pod := range pods {
		stale += strings.Count(pod.Output(), "Save: lock: lease lost")
	}
	t.Logf("%d payments, %d faults, %d stale holders stopped by Save", payments, waves, stale)
}

func startPods(t *testing.T, db string) (pods []*proctest.Process, addresses []string) {
	program := proctest.Build(t, "github.com/reqlock/reqlock/internal/e2e/transactions")
	for range 3 {
		port, err := freeport.Reserve()
		require.NoError(t, err)
		t.Cleanup(func() { _ = port.Close() })
		address := port.LocalAddr().String()
		pod := proctest.Start(t, exec.Command(program, db, address))
		pod.WaitFor("listening")
		pods, addresses = append(pods, pod), append(addresses, address)
	}
	return pods, addresses
}

// pay retries a payment on one pod after another, and returns the ID of its charge.
func pay(t *testing.T, addresses []string, payment int) string {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	// Half of the clients retry while a pod is paused. The others wait, so that only a
	// different payment can take over their account.
	client := &http.Client{Timeout: []time.Duration{ttl, time.Minute}[payment%2]}
	for i := payment; ; i++ {
		path := fmt.Sprintf("/accounts/%d/payments/%d", payment%accounts, payment)
		a := sitetest.Post(client, "http://"+addresses[i%len(addresses)]+path, sitetest.Set("Idempotency-Key", path), func(r *http.Request) { *r = *r.WithContext(ctx) })
		if a.Err == nil && a.StatusCode == http.StatusCreated {
			return a.Text
		}

		temporary := a.Err != nil || a.StatusCode >= 500 || a.StatusCode == http.StatusTooManyRequests || strings.Contains(a.Text, "in_progress")
		if !temporary || ctx.Err() != nil {
			t.Errorf("payment %d: response %v, body %q, error %v", payment, a.Response, a.Text, a.Err)
			return ""
		}
		time.Sleep(rand.N(100 * time.Millisecond))
	}
}
