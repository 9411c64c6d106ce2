// Package page serves the chat server's demo page.
package page

import (
	"embed"
	"html/template"
	"log/slog"
	"net/http"
	"path"
	"sync"
	"time"

	"github.com/reqlock/reqlock/browser"
	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
)

//go:embed index.html *.css *.js
var files embed.FS

var index = template.Must(template.ParseFS(files, "index.html"))

// securityPolicy restricts the page to this server's files and API.
const securityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"

// StatusPath is the path that the page polls for the state of Redis.
const StatusPath = "/page/status.json"

// A Page is the handler for / and /page/. Its exported fields describe the
// server's configuration. Its methods may be called concurrently.
type Page struct {
	Policy        string
	Wait          time.Duration
	Fallback      string
	ReplayPrompts bool
	Priced        bool // whether the page shows costs

	// Unguarded declares that the server answers chat requests at POST /page/unguarded,
	// without a guard. The page then runs each scene there too, for comparison.
	Unguarded bool

	mu          sync.Mutex
	failed      int       // number of Redis servers that are unavailable
	failedSince time.Time // start of the current outage
	graceUntil  time.Time // end of the grace period after a restart
}

func (p *Page) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	h := w.Header()
	h.Set("Content-Security-Policy", securityPolicy)
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("Cache-Control", "no-cache")

	switch name := r.URL.Path; {
	case name == "/":
		h.Set("Content-Type", "text/html; charset=utf-8")
		if err := index.Execute(w, p); err != nil {
			slog.Warn("cannot send the page", "err", err)
		}
	case name == StatusPath:
		h.Set("Cache-Control", "no-store")
		chatapi.WriteJSON(w, http.StatusOK, p.status())
	case name == "/page/reqlock.js":
		browser.ServeScript(w, r)
	case path.Ext(name) == ".css", path.Ext(name) == ".js":
		http.ServeFileFS(w, r, files, path.Base(name))
	default:
		http.NotFound(w, r)
	}
}
