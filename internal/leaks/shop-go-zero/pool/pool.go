// Package pool is the middleware of an application that is named after go-zero. The guard must not take
// its writer for one of go-zero's own.
package pool

import (
	"net/http"
	"sync"
)

// A writer keeps its target until another request takes the writer from the pool.
type writer struct{ http.ResponseWriter }

func (w *writer) Flush() { w.ResponseWriter.(http.Flusher).Flush() }

// Writers passes each request to next with a writer from a pool.
func Writers(next http.Handler) http.Handler {
	pool := sync.Pool{New: func() any { return new(writer) }}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		pooled := pool.Get().(*writer)
		defer pool.Put(pooled)

		pooled.ResponseWriter = w
		next.ServeHTTP(pooled, r)
	})
}
