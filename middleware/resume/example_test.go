package resume_test

import (
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"regexp"
	"time"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/resume"
)

// A client that has received only the first event gets the other events from the log.
func ExampleFor() {
	locks := memlock.New() // With a Redis Locker, any process can resume the stream.
	streams, err := resume.For(locks)
	if err != nil {
		log.Fatal(err)
	}
	user := keyfuncs.Header("X-User-ID") // in a real service, the authenticated user
	key := keyfuncs.Join(user, keyfuncs.Join(keyfuncs.Const("chat"), keyfuncs.PathValue("chat")))
	guard, err := middleware.NewGuard(locks, key, middleware.WithResume(streams, user),
		middleware.WithMaxHold(10*time.Minute)) // longer than your longest answer
	if err != nil {
		log.Fatal(err)
	}

	chat := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		for _, word := range []string{"one", "two", "three"} {
			fmt.Fprintf(w, "data: %s\n\n", word)
			_ = http.NewResponseController(w).Flush()
		}
	})

	// A disconnect does not stop the handler, so the page needs a stop route.
	authenticate := func(next http.Handler) http.Handler { return next } // in production: your middleware
	mux := http.NewServeMux()
	mux.Handle("POST /chats/{chat}", authenticate(httplock.Wrap(guard)(chat)))
	mux.Handle("POST /chats/{chat}/stop", authenticate(http.HandlerFunc(guard.Stop)))
	mux.Handle("GET /chats/{chat}/stream", authenticate(http.HandlerFunc(guard.Resume)))

	event := regexp.MustCompile(`data: (.*)\nid: (.*)\n`) // The guard adds the IDs.
	receive := func(r *http.Request) [][]string {
		r.Header.Set("X-User-ID", "ann")
		w := httptest.NewRecorder()
		mux.ServeHTTP(w, r)
		return event.FindAllStringSubmatch(w.Body.String(), -1)
	}

	first := receive(httptest.NewRequest(http.MethodPost, "/chats/c1", nil))[0]
	fmt.Println("received:", first[1])

	reconnect := httptest.NewRequest(http.MethodGet, "/chats/c1/stream", nil)
	reconnect.Header.Set("Last-Event-ID", first[2])
	for _, e := range receive(reconnect) {
		fmt.Println("resumed:", e[1])
	}
	// Output:
	// received: one
	// resumed: two
	// resumed: three
}
