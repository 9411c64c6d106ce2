// Outbox delivers duplicate events to the webhook of package billing, and shows that each payment is
// credited once and its invoice is queued. It needs PostgreSQL installed.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/examples/outbox/billing"
	"github.com/reqlock/reqlock/examples/tempdb"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func main() {
	url, stop, err := tempdb.Start()
	if err != nil {
		log.Fatal(err)
	}

	err = run(context.Background(), url, os.Stdout)
	if err := errors.Join(err, stop()); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, url string, out io.Writer) error {
	db, err := pgxpool.New(ctx, url)
	if err != nil {
		return err
	}
	defer db.Close()
	if _, err := db.Exec(ctx, billing.Schema+"INSERT INTO accounts (id) VALUES ('ann')"); err != nil {
		return err
	}

	locks := memlock.New()                                        // in production: a Locker that all pods share
	acceptAll := func(*http.Request, []byte) error { return nil } // in production: check the signature
	webhook, err := billing.NewWebhook(locks, db, acceptAll)
	if err != nil {
		return err
	}
	for _, event := range []string{"evt_1", "evt_1", "evt_2"} {
		fmt.Fprintf(out, "event %s reports payment pay_1 of 500 cents: status %d\n", event, deliver(webhook, event))
	}

	var cents, rows int
	if err := db.QueryRow(ctx, "SELECT cents, (SELECT count(*) FROM outbox) FROM accounts").Scan(&cents, &rows); err != nil {
		return err
	}
	fmt.Fprintf(out, "balance: %d cents, rows in the outbox: %d\n", cents, rows)

	// A service starts the Relay with background.Go, and cancels it from srv.RegisterOnShutdown.
	ctx, stopRelay := context.WithTimeout(ctx, time.Minute)
	defer stopRelay()
	relay := billing.Relay{DB: db, Enqueue: func(_ context.Context, m billing.Message) error {
		fmt.Fprintf(out, "queued: %s %s\n", m.Topic, m.Payload)
		stopRelay()
		return nil
	}}
	relay.Run(ctx)
	return nil
}

// deliver sends an event as the provider does, and returns the status of the response.
func deliver(webhook http.Handler, eventID string) int {
	const body = `{"type": "invoice.paid", "data": {"id": "pay_1", "invoice": "inv_1", "account": "ann", "cents": 500}}`
	r := httptest.NewRequest(http.MethodPost, "/webhooks/billing", strings.NewReader(body))
	r.Header.Set("Webhook-Id", eventID)

	w := httptest.NewRecorder()
	webhook.ServeHTTP(w, r)
	return w.Code
}
