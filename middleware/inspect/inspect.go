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
// For the actions, the JSON API and its limits, see
// https://github.com/reqlock/reqlock/blob/main/docs/operation/inspector.md.
package inspect

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"time"

	"github.com/reqlock/reqlock/internal/base"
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
//
// A listing fails after ten seconds, or if a Cluster's master or a quorum's majority does
// not respond. Two listings can run concurrently, and a page has at most 1,000 keys. The
// JSON omits a value that the Locker cannot determine. Its fields key and readable are only
// for display, and an action takes the id.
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

const minSecretBytes = 16

// An Option configures [New].
type Option func(*config) error

type config struct {
	actions bool
	mask    mask
	log     *slog.Logger
}

func newConfig(opts []Option) (config, error) {
	c := config{log: slog.Default()}
	err := base.Apply("inspect: ", &c, opts)
	return c, err
}

// WithActions lets authorized clients interrupt a holder and force a release. Actions
// are POST requests, and the handler rejects those that a browser sends from another
// origin. After a forced release, two handlers can run concurrently for one key. If some
// users may only look, reject their POST requests in the authorize function of [New].
func WithActions() Option {
	return base.Option(nil, func(c *config) { c.actions = true })
}

// WithHiddenKeys shows a stable pseudonym instead of each key, and encrypts lease IDs and
// cursors. It disables the filters, which would reveal a key letter by letter.
// The list still reveals the order of the real keys. The secret must have at least 16
// random bytes and be the same in all processes.
func WithHiddenKeys(secret []byte) Option {
	return func(c *config) (err error) {
		if len(secret) < minSecretBytes {
			return fmt.Errorf("inspect: WithHiddenKeys: the secret has %d bytes, but needs at least %d", len(secret), minSecretBytes)
		}
		c.mask, err = newMask(secret)
		return err
	}
}

// WithLogger sets the log for actions and backend errors. The default is [slog.Default].
func WithLogger(log *slog.Logger) Option {
	err := base.ErrorIf(log == nil, "inspect: WithLogger: the logger is nil")
	return base.Option(err, func(c *config) { c.log = log })
}

// Loopback is an authorization function for [New] that admits only clients on the same
// host, including those of kubectl port-forward. The URL must name localhost or a loopback
// address, which prevents DNS rebinding. Requests with forwarding headers are rejected.
//
// Do not use Loopback behind a proxy on the same host that adds no forwarding header. All
// of that proxy's clients would count as local.
func Loopback(r *http.Request) bool {
	for _, name := range []string{"Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "X-Real-Ip"} {
		if len(r.Header.Values(name)) > 0 {
			return false
		}
	}
	host := hostname(r.Host)
	return isLoopback(hostname(r.RemoteAddr)) && (isLoopback(host) || strings.EqualFold(host, "localhost"))
}

func hostname(hostPort string) string { return (&url.URL{Host: hostPort}).Hostname() }

func isLoopback(ip string) bool {
	addr, err := netip.ParseAddr(ip)
	return err == nil && addr.IsLoopback()
}
