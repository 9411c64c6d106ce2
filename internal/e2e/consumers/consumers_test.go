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

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/pgserver/freeport"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/pglock"
)

// The test injects one fault into each wave of concurrent messages.
const messages, waveSize, deliveries = 1000, 100, 3

func TestEachMessageLeavesOneRow(t *testing.T) {
	db := pgtest.Database(t)
	pool := pgtest.Pool(t, db)
	require.NoError(t, pglock.Migrate(t.Context(), pool))
	pgtest.Exec(t, db, "CREATE TABLE processed (id serial, message text)")
	consumers, addresses := startConsumers(t, db)

	var results [messages][deliveries]string
	var queue sync.WaitGroup
	t.Cleanup(queue.Wait)
	random := rand.New(rand.NewPCG(1, 2))
	for wave := range messages / waveSize {
		acknowledged := make(chan struct{}, waveSize*deliveries)
		for message := wave * waveSize; message < (wave+1)*waveSize; message++ {
			for i := range deliveries {
				queue.Go(func() {
					results[message][i] = deliver(t, addresses, message, message+i)
					acknowledged <- struct{}{}
				})
			}
		}

		for range 1 + random.IntN(waveSize/4) {
			<-acknowledged
		}
		if consumer := consumers[random.IntN(len(consumers))]; wave%2 == 0 {
			consumer.Restart()
			consumer.WaitFor("listening")
		} else {
			consumer.Pause()
			time.Sleep(ttl + time.Duration(random.Int64N(int64(3*ttl))))
			consumer.Resume()
		}

		queue.Wait()
		require.False(t, t.Failed(), "wave %d", wave)
	}

	var rows []string
	var inserts, stale int
	require.NoError(t, pool.QueryRow(t.Context(), "SELECT array_agg(id::text ORDER BY message::int), max(id) FROM processed").Scan(&rows, &inserts))
	require.Equal(t, messages, len(rows), "rows")
	for message, row := range rows {
		require.Equal(t, [deliveries]string{row, row, row}, results[message], "results of message %d", message)
	}

	for _, consumer := range consumers {
		stale += strings.Count(consumer.Output(), "once: Save:")
	}
	t.Logf("%d rows, %d inserts rolled back, %d failed calls of Save", len(rows), inserts-len(rows), stale)
}

func startConsumers(t *testing.T, db string) (consumers []*proctest.Process, addresses []string) {
	program := proctest.Build(t, "github.com/reqlock/reqlock/internal/e2e/consumers")
	for range 3 {
		port, err := freeport.Reserve()
		require.NoError(t, err)
		t.Cleanup(func() { _ = port.Close() })
		address := port.LocalAddr().String()
		consumer := proctest.Start(t, exec.Command(program, db+"&pool_max_conns=8", address))
		consumer.WaitFor("listening")
		consumers, addresses = append(consumers, consumer), append(addresses, address)
	}
	return consumers, addresses
}

// deliver offers a message to one consumer after another until one acknowledges it, and returns
// that consumer's result.
func deliver(t *testing.T, addresses []string, message, first int) string {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for i := first; ; i++ {
		a := sitetest.Post(client, fmt.Sprintf("http://%s/%d", addresses[i%len(addresses)], message), func(r *http.Request) { *r = *r.WithContext(ctx) })
		if a.Err == nil && a.StatusCode == http.StatusOK {
			return a.Text
		}
		if ctx.Err() != nil {
			t.Errorf("message %d: body %q, error %v", message, a.Text, a.Err)
			return ""
		}
		time.Sleep(rand.N(400 * time.Millisecond))
	}
}

var client = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: waveSize * deliveries}}
