package recipes_test

import (
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"html/template"
	"log/slog"
	"net/http"
	"time"

	"github.com/gin-gonic/gin"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

// This file holds the code of docs/guides/double-clicks.md.

func addPayment(mux *http.ServeMux, locks lock.Locker, s *shop) {
	key := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Int(keyfuncs.PathValue("order")))
	guarded := httplock.New(locks, key, middleware.WithWait(30*time.Second), middleware.WithDetach(time.Minute))
	mux.Handle("POST /orders/{order}/pay", guarded(http.HandlerFunc(s.pay)))
}

type shop struct {
	db     *sql.DB // has the table orders (id bigint, paid boolean DEFAULT false, declines int DEFAULT 0)
	charge func(ctx context.Context, order int64, idempotencyKey string) error
}

// charge returns errDeclined only for a definite decline. A call that timed out may have charged.
var errDeclined = errors.New("declined")

func (s *shop) pay(w http.ResponseWriter, r *http.Request) {
	err := s.chargeIfUnpaid(r.Context(), r.PathValue("order"))
	switch {
	case errors.Is(err, sql.ErrNoRows):
		http.NotFound(w, r)
	case errors.Is(err, errDeclined):
		http.Error(w, "card declined", http.StatusPaymentRequired)
	case err != nil:
		slog.Error("payment not confirmed", "err", err)
		http.Error(w, "payment not confirmed", http.StatusInternalServerError)
	default:
		fmt.Fprintln(w, "paid")
	}
}

func (s *shop) chargeIfUnpaid(ctx context.Context, order string) error {
	var id, declines int64
	var paid bool
	err := s.db.QueryRowContext(ctx, "SELECT id, paid, declines FROM orders WHERE id = $1", order).Scan(&id, &paid, &declines)
	if err != nil || paid {
		return err
	}

	// The provider also replays a decline, so the next card needs a new idempotency key.
	err = s.charge(ctx, id, fmt.Sprintf("order-%d-%d", id, declines))
	if errors.Is(err, errDeclined) {
		_, err = s.db.ExecContext(ctx, "UPDATE orders SET declines = declines + 1 WHERE id = $1 AND declines = $2", id, declines)
		return cmp.Or(err, errDeclined)
	}
	if err != nil {
		return err
	}

	_, err = s.db.ExecContext(ctx, "UPDATE orders SET paid = true WHERE id = $1", id)
	return err
}

// internal/e2e/examples runs this route.
func _(router *gin.Engine, locks lock.Locker, key keyfuncs.Func, transaction, pay gin.HandlerFunc) {
	guarded := ginlock.New(locks, key, middleware.WithWait(30*time.Second), middleware.WithDetach(time.Minute))
	router.POST("/orders/:order/pay", guarded, transaction, pay) // not router.Use(transaction)
}

func addWithdrawals(router *gin.Engine, locks lock.Locker, key, user keyfuncs.Func, withdraw gin.HandlerFunc) error {
	guard, err := preset.DoubleClick(locks, preset.DoubleClickConfig{User: user, Resource: key})
	if err != nil {
		return err
	}
	router.POST("/withdrawals", ginlock.Wrap(guard), withdraw)
	return nil
}

var orderForm = template.Must(template.New("form").Funcs(template.FuncMap{"newID": rand.Text}).Parse(`
<form method="post" action="/checkout"
	hx-post="/checkout" hx-swap="outerHTML" hx-on::before-swap="event.detail.shouldSwap = true">
	<input type="hidden" name="form_id" value="{{newID}}">
	<label>Postcode <input name="postcode" value="{{.Postcode}}"></label> {{.Error}}
	<button>Order</button>
</form>`))

func showDenial(w http.ResponseWriter, _ *http.Request, d middleware.Denial) {
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.WriteHeader(d.Status)
	fmt.Fprint(w, `<p role="alert">We could not confirm this order. Please wait a minute and
		<a href="/orders">check your orders</a> before you <a href="/checkout">order again</a>.</p>`)
}

func addForm(router *gin.Engine, locks lock.Locker, user keyfuncs.Func, checkout gin.HandlerFunc) error {
	sharer, err := join.For(locks, join.WithPrivate())
	if err != nil {
		return err
	}
	key := keyfuncs.Join(keyfuncs.Const("user"), user)
	guard, err := preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: key},
		middleware.WithJoin(sharer), middleware.WithWait(30*time.Second), middleware.WithDeny(showDenial))
	if err != nil {
		return err
	}
	copyFormID := func(c *gin.Context) { c.Request.Header.Set("Idempotency-Key", c.PostForm("form_id")) }
	router.POST("/checkout", copyFormID, ginlock.Wrap(guard), checkout)
	return nil
}

func addEnvelopeRoute(router *gin.Engine, locks lock.Locker, key, user keyfuncs.Func, createOrder gin.HandlerFunc) error {
	storable := func(r replay.Response) bool {
		var body struct{ Code string }
		_ = json.Unmarshal(r.Body, &body) // An unreadable response is recorded.
		return replay.Storable(r) && body.Code != "try_again"
	}
	window := 10 * time.Second
	recorder, err := replay.For(locks, 24*time.Hour, replay.WithStorable(storable),
		replay.WithUnkeyed(window), replay.WithPrivate()) // Without these, a double click runs twice.
	if err != nil {
		return err
	}
	deny := func(w http.ResponseWriter, _ *http.Request, d middleware.Denial) {
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(http.StatusOK) // An ordinary API writes d.Status.
		_ = json.NewEncoder(w).Encode(map[string]any{"code": d.Reason, "message": d.Detail})
	}
	guard, err := preset.DoubleClick(locks, preset.DoubleClickConfig{User: user, Resource: key, Window: window},
		middleware.WithReplay(recorder), middleware.WithDeny(deny))
	if err != nil {
		return err
	}
	router.POST("/orders", ginlock.Wrap(guard), createOrder)
	return nil
}
