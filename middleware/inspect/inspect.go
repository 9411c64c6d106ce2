// Package inspect serves a page and a JSON API that list the held keys of a Locker.
//
//	inspector, err := inspect.New(locks, isOperator)
//	if err != nil {
//		return err
//	}
//	mux.Handle("/debug/locks", inspector)
//
// The handler ignores the request's path, so it works under any route. It is read-only
// without [WithActions]. Keys can identify users: see [WithHiddenKeys].
//
// For the API and the limits of each Locker, see
// https://github.com/reqlock/reqlock/blob/main/docs/operation/inspector.md.
package inspect

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

const (
	requestTimeout = 10 * time.Second
	maxScans       = 2 // concurrent listings; each one can scan the whole backend
)

type handler struct {
	config
	locks     lock.Inspector
	authorize func(*http.Request) bool
	origins   http.CrossOriginProtection
	scans     chan struct{} // a semaphore
}

// New returns the inspector for locks, which must implement [lock.Inspector]. The handler
// calls authorize first for every request, and responds with 403 if the result is false.
// Only POST requests change a lock. The error of New lists all invalid arguments.
func New(locks lock.Locker, authorize func(*http.Request) bool, opts ...Option) (http.Handler, error) {
	c, err := newConfig(opts)
	inspector, ok := locks.(lock.Inspector)
	if !ok {
		err = errors.Join(err, fmt.Errorf("inspect: the Locker of type %T does not implement lock.Inspector", locks))
	}
	if authorize == nil {
		err = errors.Join(err, errors.New("inspect: the authorization function is nil"))
	}
	if err != nil {
		return nil, err
	}
	return &handler{config: c, locks: inspector, authorize: authorize, scans: make(chan struct{}, maxScans)}, nil
}

func (h *handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	setSecurityHeaders(w.Header())
	if !h.authorize(r) {
		writeError(w, r, http.StatusForbidden, "You are not allowed to use the lock inspector.")
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), requestTimeout)
	defer cancel()
	r = r.WithContext(ctx)
	switch {
	case r.Method == http.MethodGet, r.Method == http.MethodHead:
		h.list(w, r)
	case !h.actions:
		w.Header().Set("Allow", "GET, HEAD")
		writeError(w, r, http.StatusMethodNotAllowed, "The lock inspector is read-only.")
	case r.Method == http.MethodPost:
		h.act(w, r)
	default:
		w.Header().Set("Allow", "GET, HEAD, POST")
		writeError(w, r, http.StatusMethodNotAllowed, "The method must be GET or POST.")
	}
}

// backendFailed keeps err from the client, because err can name servers and keys.
func (h *handler) backendFailed(w http.ResponseWriter, r *http.Request, err error) {
	if !errors.Is(r.Context().Err(), context.Canceled) {
		h.log.WarnContext(r.Context(), "reqlock: inspector request failed", "err", err)
	}
	writeError(w, r, http.StatusServiceUnavailable, "The lock service did not complete the request. The server's log has the reason.")
}
