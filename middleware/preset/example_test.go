package preset_test

import (
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
)

func ExampleChat() {
	locks := memlock.New()        // in production: redislock.New
	user := keyfuncs.Const("ann") // in production: the authenticated user
	guard, err := preset.Chat(locks, preset.ChatConfig{User: user, Session: keyfuncs.PathValue("chat")})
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

func ExamplePayments() {
	locks := memlock.New()        // in production: pglock.New, redislock.New or redsynclock.New
	user := keyfuncs.Const("ann") // in production: the authenticated user
	guard, err := preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: keyfuncs.PathValue("order")})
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
