package inspect_test

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"

	"github.com/reqlock/reqlock/middleware/inspect"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// A browser shows the held keys as a page. A script gets the same list as JSON.
func ExampleNew() {
	locks := memlock.New()
	inspector, err := inspect.New(locks, inspect.Loopback) // only clients on this host
	if err != nil {
		log.Fatal(err)
	}

	mux := http.NewServeMux()
	mux.Handle("/debug/locks", inspector)
	server := httptest.NewServer(mux)
	defer server.Close()

	ctx := context.Background()
	lease, err := locks.Acquire(ctx, "order:42", lock.Options{})
	if err != nil {
		log.Fatal(err)
	}
	defer lease.Release(ctx)

	res, err := server.Client().Get(server.URL + "/debug/locks?format=json")
	if err != nil {
		log.Fatal(err)
	}
	defer res.Body.Close()

	var page struct {
		Keys []struct {
			Key     string
			Waiters int
		}
	}
	if err := json.NewDecoder(res.Body).Decode(&page); err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%+v\n", page.Keys)
	// Output: [{Key:order:42 Waiters:0}]
}
