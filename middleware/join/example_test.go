package join_test

import (
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"
	"time"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// A user sends a message twice. The handler runs once, and both requests get its whole response.
func ExampleFor() {
	locks := memlock.New() // With redislock, requests also join across processes.
	sharer, err := join.For(locks)
	if err != nil {
		log.Fatal(err)
	}

	user := keyfuncs.Header("X-User-ID") // in a real service, the authenticated user
	key := keyfuncs.Join(keyfuncs.Const("user"), user)
	guarded := httplock.New(locks, key, middleware.WithJoin(sharer), middleware.WithCaller(user),
		middleware.WithBufferedBody(), middleware.WithMaxHold(10*time.Minute)) // longer than your longest answer

	finish := make(chan struct{})
	server := httptest.NewServer(guarded(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Println("the handler runs")
		fmt.Fprint(w, "Hello, ")
		_ = http.NewResponseController(w).Flush()
		<-finish
		fmt.Fprint(w, "Ann")
	})))
	defer server.Close()

	send := func() *http.Response { // returns when the header has arrived
		r, _ := http.NewRequest(http.MethodPost, server.URL, strings.NewReader("Hi"))
		r.Header.Set("X-User-ID", "ann")
		res, err := server.Client().Do(r)
		if err != nil {
			log.Fatal(err)
		}
		return res
	}

	responses := []*http.Response{send(), send()}
	close(finish)
	for _, res := range responses {
		body, _ := io.ReadAll(res.Body)
		res.Body.Close()
		fmt.Printf("%s: %s\n", res.Header.Get(middleware.RoleHeader), body)
	}
	// Output:
	// the handler runs
	// leader: Hello, Ann
	// joined: Hello, Ann
}
