package main

import (
	"context"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestRetryDoesNotCallTheModel(t *testing.T) {
	calls := 0
	router, err := newRouter(memlock.New(), func(ctx context.Context, prompt string) (stream, error) {
		calls++
		return echoModel(ctx, prompt)
	})
	if err != nil {
		t.Fatal(err)
	}
	for range 2 {
		w, r := httptest.NewRecorder(), httptest.NewRequest("POST", "/chats/1/messages", strings.NewReader(`{"text":"hello"}`))
		r.Header.Set("Authorization", "Bearer ann-token")
		r.Header.Set("Idempotency-Key", "m1")
		router.ServeHTTP(w, r)
		if calls != 1 || !strings.Contains(w.Body.String(), "hello") {
			t.Fatalf("%d model calls, status %d, body %q", calls, w.Code, w.Body)
		}
	}
}
