package preset_test

import (
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
)

func ExampleChat() {
	locks := memlock.New()        // in production: redislock.New, which shares a running answer between processes
	user := keyfuncs.Const("ann") // in production: the authenticated user
	chat := keyfuncs.Join(keyfuncs.Const("chat"), keyfuncs.PathValue("chat"))
	guard, err := preset.Chat(locks, preset.ChatConfig{User: user, Session: chat}, middleware.WithBufferedBody())
	if err != nil {
		log.Fatal(err)
	}

	answer := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Println("calling the model")
		w.Header().Set("Content-Type", "text/event-stream")
		fmt.Fprint(w, "data: Hello\n\n")
	})

	mux := http.NewServeMux()
	mux.Handle("POST /chats/{chat}/messages", httplock.Wrap(guard)(answer))
	mux.HandleFunc("GET /chats/{chat}/stream", guard.Resume)
	mux.HandleFunc("POST /chats/{chat}/stop", guard.Stop)

	for range 2 {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/chats/1/messages", nil)
		r.Header.Set("Idempotency-Key", "m1")
		mux.ServeHTTP(w, r)
		firstLine, _ := w.Body.ReadString('\n')
		fmt.Print(firstLine)
	}
	// Output:
	// calling the model
	// data: Hello
	// data: Hello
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
		withdrawals++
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

func ExamplePayments() {
	locks := memlock.New()        // in production: redsynclock.New, redislock.New or pglock.New
	user := keyfuncs.Const("ann") // in production: the authenticated user
	order := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Int(keyfuncs.PathValue("order")))
	guard, err := preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: order})
	if err != nil {
		log.Fatal(err)
	}

	pay := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Println("charging the card")
		w.WriteHeader(http.StatusCreated)
	})
	mux := http.NewServeMux()
	mux.Handle("POST /orders/{order}/pay", httplock.Wrap(guard)(pay))

	for _, header := range []http.Header{{}, {"Idempotency-Key": {"a"}}, {"Idempotency-Key": {"a"}}} {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/orders/42/pay", nil)
		r.Header = header
		mux.ServeHTTP(w, r)
		fmt.Println(w.Code)
	}
	// Output:
	// 400
	// charging the card
	// 201
	// 201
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
		fmt.Println("shipping the order")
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
