package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
)

// errDeclined means that a call has definitely had no effect. After any other error, it may have had one.
var errDeclined = errors.New("declined")

// openAttempt returns the order's attempt, and stores attempt $1 if there is none. It returns no row
// if $1 was declined.
const openAttempt = `
INSERT INTO attempts AS a (id, order_id, params)
SELECT $1, $2, $3 WHERE NOT EXISTS (SELECT FROM attempts WHERE id = $1 AND declined)
ON CONFLICT (order_id) WHERE NOT declined
DO UPDATE SET last_sent = CASE WHEN now() < a.expires THEN now() ELSE a.last_sent END
RETURNING id, params, now() >= expires, now() > last_sent + interval '2 hours'`

type attempt struct {
	id, params string
	expired    bool // The provider forgets a key after 24 hours, and would then charge again.
	searchable bool // The provider's search can lag by an hour.
}

// charge returns the attempt that has paid the order. It finishes an earlier attempt before it uses card.
func (s service) charge(ctx context.Context, operation, order, card string) (paidBy string, err error) {
	var cents string
	err = s.db.QueryRow(ctx, "SELECT cents::text, coalesce(paid_by, '') FROM orders WHERE id = $1", order).Scan(&cents, &paidBy)
	if err != nil || paidBy != "" {
		return paidBy, err
	}
	params := url.Values{"attempt": {operation}, "order": {order}, "cents": {cents}, "card": {card}}.Encode()
	for {
		var a attempt
		err := s.db.QueryRow(ctx, openAttempt, operation, order, params).Scan(&a.id, &a.params, &a.expired, &a.searchable)
		if errors.Is(err, pgx.ErrNoRows) {
			return "", errDeclined
		}
		if err != nil {
			return "", err
		}
		if err := a.finish(ctx); !errors.Is(err, errDeclined) {
			return a.id, err
		}
		if _, err := s.db.Exec(ctx, "UPDATE attempts SET declined = true WHERE id = $1", a.id); err != nil {
			return "", err
		}
	}
}

// finish returns nil if the attempt has charged its card.
func (a attempt) finish(ctx context.Context) error {
	if !a.expired {
		return callProvider(ctx, http.MethodPost, "/charges", a.params, a.id, nil)
	}
	var charges []any
	if err := callProvider(ctx, http.MethodGet, "/charges?attempt="+a.id, "", "", &charges); err != nil || len(charges) > 0 {
		return err
	}
	if !a.searchable {
		return fmt.Errorf("the charge of attempt %s can still appear", a.id)
	}
	return errDeclined
}

func callProvider(ctx context.Context, method, path, params, idempotencyKey string, result any) error {
	r, err := http.NewRequestWithContext(ctx, method, os.Getenv("PROVIDER_URL")+path, strings.NewReader(params))
	if err != nil {
		return err
	}
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	if idempotencyKey != "" { // net/http can repeat a POST that has this header.
		r.Header.Set("Idempotency-Key", idempotencyKey)
	}
	resp, err := (&http.Client{Timeout: 30 * time.Second}).Do(r)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	switch {
	case method == http.MethodPost && resp.StatusCode == http.StatusPaymentRequired:
		return errDeclined
	case resp.StatusCode != http.StatusOK:
		return fmt.Errorf("provider: %s %s: %s", method, path, resp.Status)
	case result != nil:
		return json.NewDecoder(resp.Body).Decode(result)
	}
	return nil
}
