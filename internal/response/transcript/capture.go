package transcript

import (
	"maps"
	"net/http"
	"slices"
	"strconv"

	"github.com/reqlock/reqlock/internal/response/respwriter"
)

// capture is the part of [respwriter.Hooks] that [Recorder] and [Tee] have in common. It
// gives the handler a copy of the header, so that the handler's changes can be separated
// from those of outer middleware.
type capture struct {
	// Request is the handler's request, or nil. Its cookies show whether outer middleware has
	// set a new cookie, or has only renewed one.
	Request *http.Request

	client respwriter.Passthrough
	writer respwriter.Writer
	before http.Header // the client's header before the handler ran
	synced http.Header // the client's header at the latest call of pullHeader; read-only
	header http.Header // the handler's copy
	status int         // 0 until the header is committed
	length int         // the Content-Length, or -1
	size   int         // body bytes captured
}

// wrap returns the writer for the handler.
func (c *capture) wrap(w http.ResponseWriter, hooks respwriter.Hooks) http.ResponseWriter {
	c.client.ResponseWriter = w
	c.before = w.Header().Clone()
	c.synced = c.before

	c.header = w.Header().Clone()
	if c.header == nil {
		c.header = make(http.Header)
	}
	return c.writer.Wrap(w, hooks)
}

func (c *capture) Header() http.Header {
	if !c.started() {
		c.pullHeader()
	}
	return c.header
}

// roleHeader is middleware.RoleHeader, which the guard sets for one client.
const roleHeader = "X-Reqlock"

// pullHeader copies the latest changes of the client's header to the handler's copy. A handler
// makes such changes through a writer that outer middleware has saved, for example when it saves a
// session. Each call of Header pulls, so the changes through both writers keep their order.
func (c *capture) pullHeader() {
	h := c.client.Header()
	changed := false
	for name, lines := range h {
		old, existed := c.synced[name]
		if name == roleHeader || (existed && slices.Equal(old, lines)) {
			continue
		}

		changed = true
		appended := isList(name) && hasPrefix(lines, old)
		if appended && !slices.Equal(c.header[name], lines) {
			lines = slices.Concat(c.header[name], lines[len(old):])
		}
		c.header[name] = slices.Clone(lines)
	}

	for name := range c.synced {
		if _, ok := h[name]; !ok {
			changed = true
			delete(c.header, name)
		}
	}

	if changed {
		c.synced = h.Clone()
		delete(c.synced, roleHeader)
	}
}

// isList reports whether middleware adds lines to a header, and does not replace them.
func isList(name string) bool { return name == "Set-Cookie" || name == "Vary" || name == "Link" }

// pullCookies treats a cookie that outer middleware has set while it wrote the header as the
// handler's cookie. Session middleware does that after the handler has changed the session.
func (c *capture) pullCookies() {
	for _, line := range c.client.Header()["Set-Cookie"] {
		if own := c.header["Set-Cookie"]; !slices.Contains(own, line) && !c.renews(line) {
			c.header["Set-Cookie"] = append(slices.Clip(own), line)
		}
	}
}

// renews reports whether a Set-Cookie line has a value that the client has already sent.
func (c *capture) renews(line string) bool {
	set, err := http.ParseSetCookie(line)
	if err != nil || c.Request == nil {
		return false
	}
	sent, err := c.Request.Cookie(set.Name)
	return err == nil && sent.Value == set.Value
}

func (c *capture) started() bool { return c.status != 0 || c.writer.Hijacked() }

// commit sends the header to the client. It reports whether this call set the final status.
func (c *capture) commit(status int) bool {
	if c.started() {
		return false
	}
	if respwriter.Informational(status) {
		c.sendInformational(status)
		return false
	}

	c.applyHeader()
	c.client.WriteHeader(status) // panics on an invalid status
	c.status = status
	c.length = contentLength(c.header)
	c.pullCookies()
	return true
}

// sendInformational sends an interim response. It then restores the client's header, because the
// final response can have different headers.
func (c *capture) sendInformational(status int) {
	c.pullHeader()
	h := c.client.Header()
	saved := h.Clone()

	c.applyHeader()
	c.client.WriteHeader(status)

	clear(h)
	maps.Copy(h, saved)
}

// applyHeader copies the handler's changes to the client's header.
func (c *capture) applyHeader() {
	c.pullHeader()
	h := c.client.Header()
	for name, lines := range c.header {
		if old, ok := c.synced[name]; !ok || !slices.Equal(old, lines) {
			h[name] = lines
		}
	}
	for name := range c.synced {
		if _, ok := c.header[name]; !ok {
			delete(h, name)
		}
	}
}

func (c *capture) head(status int) Head { return Head{status, Diff(c.before, c.header)} }
func (c *capture) trailer() http.Header { return trailers(c.header["Trailer"], c.header) }

// checkWrite returns the error that net/http has for n more body bytes. The client's writer
// would report that error too late for a Recorder, and under another name in HTTP/2.
func (c *capture) checkWrite(n int) error {
	switch {
	case c.writer.Hijacked():
		return http.ErrHijacked
	case n == 0:
		return nil
	case c.status == http.StatusNoContent, c.status == http.StatusNotModified:
		return http.ErrBodyNotAllowed
	case c.length >= 0 && c.size+n > c.length:
		return http.ErrContentLength
	}
	return nil
}

func contentLength(h http.Header) int {
	if text := h.Get("Content-Length"); text != "" {
		if n, err := strconv.Atoi(text); err == nil && n >= 0 {
			return n
		}
	}
	return -1
}
