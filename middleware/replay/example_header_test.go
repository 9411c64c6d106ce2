package replay_test

import (
	"cmp"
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

// The guard reads only Idempotency-Key. If clients send X-Idempotency-Key, copy it in outer middleware.
func Example_prefixedHeader() {
	copyHeader := func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			value := cmp.Or(r.Header.Get("Idempotency-Key"), r.Header.Get("X-Idempotency-Key"))
			if value != "" {
				r.Header.Set("Idempotency-Key", value)
			}
			next.ServeHTTP(w, r)
		})
	}

	locks := memlock.New() // in production: redsynclock.New, redislock.New or pglock.New
	recorder, err := replay.For(locks, 24*time.Hour)
	if err != nil {
		log.Fatal(err)
	}
	user := keyfuncs.Header("X-User-ID") // in a real service, the authenticated user
	guarded := httplock.New(locks, keyfuncs.Join(keyfuncs.Const("user"), user), middleware.WithReplay(recorder),
		middleware.WithCaller(user), middleware.WithDetach(time.Minute))
	order := copyHeader(guarded(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusCreated)
	})))

	for range 2 {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/orders", nil)
		r.Header.Set("X-User-ID", "ann")
		r.Header.Set("X-Idempotency-Key", "8e03978e")
		order.ServeHTTP(w, r)
		fmt.Println(w.Code, w.Header()[replay.ReplayedHeader])
	}
	// Output:
	// 201 []
	// 201 [true]
}
