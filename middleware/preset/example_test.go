package preset_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

func ExampleChat() {
	locks := memlock.New()        // in production: redsynclock.New or redislock.New
	user := keyfuncs.Const("ann") // in production: the authenticated user
	chat := keyfuncs.Join(keyfuncs.Const("chat"), keyfuncs.PathValue("chat"))
	guard, err := preset.Chat(locks, preset.ChatConfig{User: user, Session: chat},
		middleware.WithBufferedBody())
	if err != nil {
		log.Fatal(err)
	}

	askModel := func(_ context.Context, send func(string)) error { // in production: the model's SDK
		fmt.Println("calling the model")
		send("Hello")
		return nil
	}
	answer := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		started := false
		err := askModel(r.Context(), func(text string) { // The stop route cancels this context.
			started = true
			event, _ := json.Marshal(text) // A raw newline would break the event.
			fmt.Fprintf(w, "data: %s\n\n", event)
			_ = http.NewResponseController(w).Flush()
		})

		if err != nil && started {
			panic(http.ErrAbortHandler) // Half an answer must not look complete.
		}
		if err != nil {
			http.Error(w, "the model failed", http.StatusInternalServerError)
		}
	})

	authenticate := func(next http.Handler) http.Handler { return next } // in production: your middleware
	mux := http.NewServeMux()
	mux.Handle("POST /chats/{chat}/messages", authenticate(httplock.Wrap(guard)(answer)))
	mux.Handle("POST /chats/{chat}/stop", authenticate(http.HandlerFunc(guard.Stop)))
	mux.Handle("GET /chats/{chat}/stream", authenticate(http.HandlerFunc(guard.Resume)))

	for range 2 {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/chats/1/messages", nil)
		r.Header.Set("Idempotency-Key", "m1")
		mux.ServeHTTP(w, r)
		firstLine, _ := w.Body.ReadString('\n')
		fmt.Print(firstLine)
	}
	// Output:
	// calling the model
	// data: "Hello"
	// data: "Hello"
}

func ExampleDoubleClick() {
	locks := memlock.New()        // in production: redsynclock.New, redislock.New or pglock.New
	user := keyfuncs.Const("ann") // in production: the authenticated user
	key := keyfuncs.Join(keyfuncs.Const("user"), user)
	guard, err := preset.DoubleClick(locks, preset.DoubleClickConfig{User: user, Resource: key})
	if err != nil {
		log.Fatal(err)
	}

	withdrawals := 0
	withdraw := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		withdrawals++ // in production: check the amount, and debit in one transaction
		fmt.Fprint(w, "withdrawal ", withdrawals)
	})
	mux := http.NewServeMux()
	mux.Handle("POST /withdrawals", httplock.Wrap(guard)(withdraw))

	for _, body := range []string{`{"amount":5}`, `{"amount":5}`, `{"amount":7}`} {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/withdrawals", strings.NewReader(body))
		mux.ServeHTTP(w, r)
		fmt.Println(body, w.Body)
	}
	// Output:
	// {"amount":5} withdrawal 1
	// {"amount":5} withdrawal 1
	// {"amount":7} withdrawal 2
}

// The order is charged once, despite a retry and a second tab.
func ExamplePayments() {
	locks := memlock.New()        // in production: redsynclock.New, redislock.New or pglock.New
	user := keyfuncs.Const("ann") // in production: the authenticated user
	order := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Int(keyfuncs.PathValue("order")))
	guard, err := preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: order})
	if err != nil {
		log.Fatal(err)
	}

	errDeclined := errors.New("declined") // only for a definite decline, and never for a timeout
	charge := func(_ context.Context, order int, idempotencyKey string) error {
		fmt.Println("charging order", order)
		return nil
	}

	var attempts sync.Map // in production: a table whose primary key references the order
	pay := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		id, err := strconv.Atoi(r.PathValue("order"))
		if err != nil {
			http.NotFound(w, r)
			return
		}

		operation, _ := replay.OperationID(r.Context())
		if _, exists := attempts.LoadOrStore(id, operation); exists {
			http.Error(w, "the order is paid, or needs a repair", http.StatusConflict)
			return
		}

		err = charge(r.Context(), id, operation)
		switch {
		case errors.Is(err, errDeclined):
			attempts.Delete(id)
			http.Error(w, "card declined", http.StatusPaymentRequired)
		case err != nil:
			replay.MarkUnknown(r.Context()) // The card may have been charged.
			http.Error(w, "payment not confirmed", http.StatusServiceUnavailable)
		default:
			w.WriteHeader(http.StatusCreated)
		}
	})

	authenticate := func(next http.Handler) http.Handler { return next } // in production: your middleware
	mux := http.NewServeMux()
	mux.Handle("POST /orders/{order}/pay", authenticate(httplock.Wrap(guard)(pay)))

	firstTab := http.Header{"Idempotency-Key": {"a"}}
	secondTab := http.Header{"Idempotency-Key": {"b"}}
	for _, header := range []http.Header{{}, firstTab, firstTab, secondTab} {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/orders/42/pay", nil)
		r.Header = header
		mux.ServeHTTP(w, r)
		fmt.Println(w.Code)
	}
	// Output:
	// 400
	// charging order 42
	// 201
	// 201
	// 409
}

func ExampleWebhook() {
	locks := memlock.New() // in production: redsynclock.New, redislock.New or pglock.New
	guard, err := preset.Webhook(locks, preset.WebhookConfig{
		Source:  "stripe",
		EventID: keyfuncs.JSON("id"),
		Verify: func(r *http.Request, body []byte) error {
			// In production: return webhook.ValidatePayload(body, r.Header.Get("Stripe-Signature"), secret)
			if r.Header.Get("Stripe-Signature") != "valid" {
				return errors.New("wrong signature")
			}
			return nil
		},
	})
	if err != nil {
		log.Fatal(err)
	}

	handler := httplock.Wrap(guard)(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Println("shipping the order") // in production: in one transaction, unless it is shipped
		w.WriteHeader(http.StatusNoContent)
	}))

	for _, signature := range []string{"forged", "valid", "valid"} {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", strings.NewReader(`{"id":"evt_1"}`))
		r.Header.Set("Stripe-Signature", signature)
		handler.ServeHTTP(w, r)
		fmt.Println(w.Code)
	}
	// Output:
	// 401
	// shipping the order
	// 204
	// 204
}
