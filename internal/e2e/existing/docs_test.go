package existing_test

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
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect"
	"github.com/alexedwards/scs/v2"
	"github.com/gin-gonic/gin"
	"github.com/gorilla/mux"
	"github.com/gorilla/sessions"
	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/replay"
)

// This file holds the recipes that migration.md and locking.md in docs/guides show, and those for sessions,
// gorilla/mux and ConnectRPC in docs/reference/routers.md. It also has ignoreDisconnect from docs/reference/guard.md.
// It ends with the test of keys in docs/guides/testing.md.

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

type customer struct{ ID string }

func addCheckout(router *gin.Engine, locks lock.Locker, currentUser func(*gin.Context) (*customer, error), checkout gin.HandlerFunc) {
	identify := func(c *gin.Context) {
		u, err := currentUser(c) // your own function
		if err != nil {
			c.AbortWithStatus(http.StatusUnauthorized)
			return
		}
		c.Set("userID", u.ID)
	}
	user := ginlock.Value("userID")
	key := keyfuncs.Join(keyfuncs.Const("user"), user)
	router.POST("/checkout", identify, ginlock.New(locks, key, middleware.WithDetach(time.Minute)), checkout)
}

func addCouponCheckout(router *gin.Engine, locks lock.Locker, key keyfuncs.Func, identify, checkout gin.HandlerFunc) {
	coupon := keyfuncs.Join(keyfuncs.Const("coupon"), keyfuncs.Fold(keyfuncs.JSON("coupon")))
	lockUser := ginlock.New(locks, key, middleware.WithDetach(time.Minute), middleware.WithMaxHold(time.Minute))
	lockCoupon := ginlock.New(locks, keyfuncs.FirstOf(coupon, key))
	router.POST("/checkout", identify, lockUser, lockCoupon, checkout)
}

func addTransfers(router *gin.Engine, locks lock.Locker, key, user keyfuncs.Func, transfer gin.HandlerFunc) error {
	guard, err := preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: keyfuncs.Join(keyfuncs.Const("transfer"), user)})
	if err != nil {
		return err
	}
	payee := keyfuncs.Join(keyfuncs.Const("user"), keyfuncs.UUID(keyfuncs.JSON("to"))) // or keyfuncs.Int
	first, second := keyfuncs.Sorted(key, payee)
	router.POST("/transfers", ginlock.Wrap(guard), ginlock.New(locks, first), ginlock.New(locks, second), transfer)
	return nil
}

var errAmount = errors.New("the amount must be positive and within the balance")

func changeBalances(ctx context.Context, tx *sql.Tx, payer, payee string, amount int64) error {
	if amount <= 0 {
		return errAmount
	}

	// Without a fixed order, opposite transfers can deadlock in PostgreSQL.
	const lockRows = "SELECT id FROM accounts WHERE id IN ($1, $2) ORDER BY id FOR NO KEY UPDATE"
	if _, err := tx.ExecContext(ctx, lockRows, payer, payee); err != nil {
		return err
	}

	const add = "UPDATE accounts SET balance = balance + $1 WHERE id = $2 RETURNING balance"
	var balance int64
	if err := tx.QueryRowContext(ctx, add, -amount, payer).Scan(&balance); err != nil {
		return err
	}
	if balance < 0 {
		return errAmount
	}
	return tx.QueryRowContext(ctx, add, amount, payee).Scan(&balance) // sql.ErrNoRows for an unknown payee
}

func addWithdrawals(router *gin.Engine, locks lock.Locker, key, user keyfuncs.Func, withdraw gin.HandlerFunc) error {
	guard, err := preset.DoubleClick(locks, preset.DoubleClickConfig{User: user, Resource: key})
	if err != nil {
		return err
	}
	router.POST("/withdrawals", ginlock.Wrap(guard), withdraw)
	return nil
}

func ignoreDisconnect(c *gin.Context) {
	c.Request = c.Request.WithContext(context.WithoutCancel(c.Request.Context()))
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

func loadInsideTheGuard(store sessions.Store, edit func(http.ResponseWriter, *http.Request, *sessions.Session)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		session, err := store.New(r, "session") // store.Get returns the copy from before the wait.
		if err != nil || session.IsNew {
			http.Error(w, "please log in", http.StatusUnauthorized)
			return
		}
		edit(w, r, session)
	}
}

func guardSessions(locks lock.Locker, manager *scs.SessionManager, routes http.Handler) http.Handler {
	token := func(r *http.Request) string {
		cookie, err := r.Cookie("session") // the first of several, as in scs
		if err != nil {
			return ""
		}
		return cookie.Value
	}
	session := func(r *http.Request) (string, error) { return token(r), nil }
	noSession := func(r *http.Request) bool { return token(r) == "" }
	key := keyfuncs.Join(keyfuncs.Const("session"), keyfuncs.Hash(session))
	guarded := httplock.New(locks, key, middleware.WithSkip(noSession))
	return guarded(manager.LoadAndSave(routes))
}

func withDownloads(manager *scs.SessionManager, token func(*http.Request) string,
	guarded, authorize func(http.Handler) http.Handler, routes, download http.Handler,
) http.Handler {
	loadOnly := func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			ctx, err := manager.Load(r.Context(), token(r))
			if err != nil {
				http.Error(w, "try again later", http.StatusServiceUnavailable)
				return
			}
			w.Header().Add("Vary", "Cookie") // A cache must not give the response to another user.
			next.ServeHTTP(w, r.WithContext(ctx))
		})
	}
	mux := http.NewServeMux()
	mux.Handle("GET /files/{name}", loadOnly(authorize(download)))
	mux.Handle("/", guarded(manager.LoadAndSave(routes)))
	return mux
}

func sessionIDKey(store sessions.Store) keyfuncs.Func {
	sessionID := func(r *http.Request) (string, error) {
		session, _ := store.New(r, "session") // Without a valid cookie, the ID is empty.
		return session.ID, nil
	}
	key := keyfuncs.Join(keyfuncs.Const("session"), keyfuncs.Hash(sessionID))
	return key
}

func addGorillaRoute(router *mux.Router, locks lock.Locker, pay http.Handler) {
	order := func(r *http.Request) (string, error) { return mux.Vars(r)["id"], nil }
	key := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Int(order))
	router.Handle("/orders/{id}", httplock.New(locks, key, middleware.WithDetach(time.Minute))(pay))
}

func addConnectService(mux *http.ServeMux, locks lock.Locker, key keyfuncs.Func, procedure string, service http.Handler) {
	codes := map[int]connect.Code{
		400: connect.CodeInvalidArgument, 409: connect.CodeAborted, 422: connect.CodeInvalidArgument,
		429: connect.CodeResourceExhausted, 503: connect.CodeUnavailable, 504: connect.CodeDeadlineExceeded,
	}
	deny := func(w http.ResponseWriter, r *http.Request, d middleware.Denial) {
		err := connect.NewError(cmp.Or(codes[d.Status], connect.CodeInternal), errors.New(string(d.Reason)))
		_ = connect.NewErrorWriter().Write(w, r, err)
	}
	mux.Handle(procedure, httplock.New(locks, key, middleware.WithDeny(deny))(service))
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

func addGateway(mux *http.ServeMux, upstream *url.URL, providerKey string, authenticate func(http.Handler) http.Handler, user keyfuncs.Func, budget *quota.Budget) {
	proxy := &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) {
			r.Out.URL.RawQuery = ""
			r.SetURL(upstream)
			r.Out.Header = http.Header{"Authorization": {"Bearer " + providerKey}, "Content-Type": {"application/json"}}
		},
		ModifyResponse: func(r *http.Response) error {
			r.Header = http.Header{
				"Content-Type":   r.Header["Content-Type"],
				"Retry-After":    r.Header["Retry-After"],
				"X-Should-Retry": r.Header["X-Should-Retry"],
			}
			return nil
		},
	}
	guarded := httplock.New(lock.Open, user, middleware.WithQuota(budget),
		middleware.WithJoin(join.New(nil)), middleware.WithCaller(user), middleware.WithBufferedBody())
	// The budget cannot count batches or fine-tuning.
	mux.Handle("POST /v1/chat/completions", authenticate(guarded(proxy)))
}

type keyLogger struct {
	*memlock.Locker
	keys []string
}

func (l *keyLogger) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	l.keys = append(l.keys, key)
	return l.Locker.Acquire(ctx, key, o)
}

func TestOneThingHasOneKey(t *testing.T) {
	const ann = "aaaaaaaa-0000-4000-8000-000000000001"
	const bob = "bbbbbbbb-0000-4000-8000-000000000002"
	locks := &keyLogger{Locker: memlock.New()}
	router := newShop(t, locks) // your router

	for _, tt := range []struct {
		user, method, path, body string
		keys                     []string
	}{
		{ann, "PUT", "/orders/042", `{}`, []string{"order:42"}},
		{ann, "POST", "/checkout", `{}`, []string{"user:" + ann}},
		{ann, "POST", "/checkout", `{"coupon":"SALE"}`, []string{"user:" + ann, "coupon:sale"}},
		{bob, "POST", "/checkout", `{"coupon":"Sale "}`, []string{"user:" + bob, "coupon:sale"}},
		{ann, "POST", "/withdrawals", `{}`, []string{"user:" + ann}},
		{ann, "POST", "/transfers", `{"to":"` + strings.ToUpper(bob) + `"}`, []string{"transfer:" + ann, "user:" + ann, "user:" + bob}},
		{bob, "POST", "/transfers", `{"to":"` + ann + `"}`, []string{"transfer:" + bob, "user:" + ann, "user:" + bob}}, // the same order
	} {
		r := httptest.NewRequest(tt.method, tt.path, strings.NewReader(tt.body))
		r.Header.Set("Content-Type", "application/json")
		r.Header.Set("X-User-ID", tt.user)           // or a new token or cookie
		r.Header.Set("Idempotency-Key", rand.Text()) // A replay locks nothing.
		w := httptest.NewRecorder()

		locks.keys = nil
		router.ServeHTTP(w, r)
		assert.Equal(t, tt.keys, locks.keys, "%s %s got %d", tt.method, tt.path, w.Code)
		assert.NotContains(t, w.Body.String(), "no_key", tt.path)
	}
}
