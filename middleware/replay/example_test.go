package replay_test

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// A retry gets the first response. A request with a new Idempotency-Key runs, and so does a retry
// after a 5xx. The example of preset.Payments has a handler for both cases.
func ExampleFor() {
	locks := memlock.New() // in production: redsynclock.New, redislock.New or pglock.New
	recorder, err := replay.For(locks, 24*time.Hour)
	if err != nil {
		log.Fatal(err)
	}
	key := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Int(keyfuncs.Query("order")))
	user := keyfuncs.Header("X-User-ID") // in a real service, the authenticated user
	guarded := httplock.New(locks, key, middleware.WithReplay(recorder),
		middleware.WithCaller(user), middleware.WithDetach(time.Minute))
	pay := guarded(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Println("charging the card")
		w.WriteHeader(http.StatusCreated)
	}))

	for range 2 {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/pay?order=42", nil)
		r.Header.Set("X-User-ID", "ann")
		r.Header.Set("Idempotency-Key", "8e03978e")
		pay.ServeHTTP(w, r)
		fmt.Println(w.Code, w.Header()[replay.ReplayedHeader])
	}
	// Output:
	// charging the card
	// 201 []
	// 201 [true]
}

func ExampleRecorder_Resolve() {
	ctx, locks := context.Background(), memlock.New()
	recorder, err := replay.For(locks, 24*time.Hour)
	if err != nil {
		log.Fatal(err)
	}

	var operationID string // in production: from the log
	key := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Int(keyfuncs.Query("order")))
	user := keyfuncs.Header("X-User-ID") // in a real service, the authenticated user
	guarded := httplock.New(locks, key, middleware.WithReplay(recorder), middleware.WithCaller(user), middleware.WithDetach(time.Minute))
	pay := guarded(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		operationID, _ = replay.OperationID(r.Context())
		panic("a bug after the call to the provider")
	}))

	post := func() {
		defer func() { _ = recover() }()
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/pay?order=42", nil)
		r.Header.Set("X-User-ID", "ann")
		r.Header.Set("Idempotency-Key", "8e03978e")
		pay.ServeHTTP(w, r)
		fmt.Println(w.Code)
	}

	post() // panics
	post()

	// The provider confirms the charge.
	fmt.Println(recorder.State(ctx, locks, "order:42", operationID))
	if err := recorder.Resolve(ctx, locks, "order:42", operationID, replay.Response{Status: http.StatusCreated}); err != nil {
		log.Fatal(err)
	}
	post()
	// Output:
	// 409
	// outcome_unknown <nil>
	// 201
}
