// Package adaptor has the directory and the function name of Fiber's adaptor, so that a test can imitate
// that adaptor without a dependency.
package adaptor

import "net/http"

// HTTPMiddleware runs handler after mw has returned, if mw has called its next handler. The real adaptor
// of Fiber 2 and 3 does the same.
func HTTPMiddleware(mw func(http.Handler) http.Handler, handler http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		calledNext := false
		mw(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { calledNext = true })).ServeHTTP(w, r)
		if calledNext {
			handler(w, r)
		}
	}
}
