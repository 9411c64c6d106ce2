package inspect

import (
	"context"
	"net/http"

	"github.com/reqlock/reqlock/middleware/lock"
)

// maxFormBytes is generous, because a lease ID can contain a long key.
const maxFormBytes = 2 << 20

// A result is the outcome of an action.
type result string

const (
	interrupted result = "interrupted"
	released    result = "released"
	gone        result = "gone"
)

var notices = map[result]string{
	interrupted: "The holder was asked to stop. It keeps the key until its handler returns.",
	released:    "The key was released. The former holder may still be running.",
	gone:        "That lease no longer holds the key. Nothing was changed.",
}

var actions = map[string]struct {
	run     func(lock.Inspector, context.Context, string) (bool, error)
	success result
}{
	"interrupt": {lock.Inspector.InterruptLease, interrupted},
	"release":   {lock.Inspector.ForceRelease, released},
}

// act handles a POST, which interrupts or releases one lease.
func (h *handler) act(w http.ResponseWriter, r *http.Request) {
	if h.origins.Check(r) != nil {
		writeError(w, r, http.StatusForbidden, "Requests from another origin are not allowed.")
		return
	}
	r.Body = http.MaxBytesReader(w, r.Body, maxFormBytes)
	if r.ParseForm() != nil {
		writeError(w, r, http.StatusBadRequest, "The form is malformed or too large.")
		return
	}
	name := r.PostForm.Get("action")
	action, ok := actions[name]
	if !ok {
		writeError(w, r, http.StatusBadRequest, "The body must be a URL-encoded form with action=interrupt or action=release.")
		return
	}
	id, ok := h.mask.decode(r.PostForm.Get("id"))
	if !ok || id == "" {
		writeError(w, r, http.StatusBadRequest, "The id is missing or invalid. Use an id from the list.")
		return
	}

	done, err := action.run(h.locks, r.Context(), id)
	h.log.WarnContext(r.Context(), "reqlock: inspector action", "action", name, "lease", h.mask.show(id), "confirmed", done, "client", r.RemoteAddr)
	switch {
	case err != nil:
		h.backendFailed(w, r, err)
	case done:
		writeResult(w, r, http.StatusOK, action.success)
	default:
		writeResult(w, r, http.StatusConflict, gone)
	}
}

func writeResult(w http.ResponseWriter, r *http.Request, status int, res result) {
	if wantsJSON(r) {
		writeJSON(w, status, map[string]result{"result": res})
		return
	}
	// http.Redirect would add the request's path, which a router or proxy may have rewritten.
	w.Header().Set("Location", link(r.URL.Query(), "result", string(res)))
	w.WriteHeader(http.StatusSeeOther)
}
