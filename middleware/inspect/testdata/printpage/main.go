// Command printpage prints the inspector's Content-Security-Policy on one line, and then its page.
package main

import (
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"

	"github.com/reqlock/reqlock/middleware/inspect"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func main() {
	inspector, err := inspect.New(memlock.New(), func(*http.Request) bool { return true })
	if err != nil {
		log.Fatal(err)
	}

	w := httptest.NewRecorder()
	inspector.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/", nil))
	fmt.Println(w.Header().Get("Content-Security-Policy"))
	fmt.Print(w.Body)
}
