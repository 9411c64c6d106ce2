package transcript

import (
	"bytes"
	"encoding/gob"
	"net/http"
	"slices"
	"strings"
)

// Changes are a handler's modifications of the response header. They exclude the values from
// outer middleware, such as CORS headers and request IDs, because each response has its own.
type Changes struct {
	set     http.Header // lines that replace the existing lines
	added   http.Header // lines appended to the existing lines
	deleted []string
}

// Diff returns the changes from one header to another. It keeps no reference to either.
func Diff(before, after http.Header) (c Changes) {
	for name, lines := range after {
		old, existed := before[name]
		if existed && slices.Equal(old, lines) {
			continue
		}
		if len(old) > 0 && hasPrefix(lines, old) {
			c.added = with(c.added, name, lines[len(old):])
		} else {
			c.set = with(c.set, name, lines)
		}
	}

	for name := range before {
		if _, ok := after[name]; !ok {
			c.deleted = append(c.deleted, name)
		}
	}
	return c
}

func hasPrefix(lines, prefix []string) bool {
	return len(lines) >= len(prefix) && slices.Equal(lines[:len(prefix)], prefix)
}

func with(h http.Header, name string, lines []string) http.Header {
	if h == nil {
		h = make(http.Header)
	}
	h[name] = slices.Clone(lines)
	return h
}

// wireChanges is the encoded form of Changes. It uses gob, because JSON would corrupt bytes
// that are not valid UTF-8.
type wireChanges struct {
	Set, Added http.Header
	Deleted    []string
}

// GobEncode implements [gob.GobEncoder].
func (c Changes) GobEncode() ([]byte, error) {
	var b bytes.Buffer
	err := gob.NewEncoder(&b).Encode(wireChanges{c.set, c.added, c.deleted})
	return b.Bytes(), err
}

// GobDecode implements [gob.GobDecoder].
func (c *Changes) GobDecode(p []byte) error {
	var w wireChanges
	err := gob.NewDecoder(bytes.NewReader(p)).Decode(&w)
	*c = Changes{w.Set, w.Added, w.Deleted}
	return err
}

// Without returns a copy of c without the headers for which out returns true.
func (c Changes) Without(out func(name string) bool) Changes {
	without := func(h http.Header) (kept http.Header) {
		for name, lines := range h {
			if !out(name) {
				kept = with(kept, name, lines)
			}
		}
		return kept
	}
	deleted := slices.DeleteFunc(slices.Clone(c.deleted), out)
	return Changes{without(c.set), without(c.added), deleted}
}

// Parts returns the replaced headers, the appended lines and the names of the deleted headers.
// The caller must not modify them.
func (c Changes) Parts() (set, added http.Header, deleted []string) { return c.set, c.added, c.deleted }

// ChangesOf is the inverse of [Changes.Parts].
func ChangesOf(set, added http.Header, deleted []string) Changes { return Changes{set, added, deleted} }

// Values is like [Values] for the lines that the handler has set or appended.
func (c Changes) Values(name string) []string {
	return append(Values(c.set, name), Values(c.added, name)...)
}

// Values returns the lines of a header. name must be canonical. Unlike [http.Header.Values], it
// also finds lines that a handler has stored under a non-canonical name.
func Values(h http.Header, name string) (lines []string) {
	for n := range h {
		if http.CanonicalHeaderKey(n) == name {
			lines = append(lines, h[n]...)
		}
	}
	return lines
}

// ofConnection is the set of hop-by-hop headers (RFC 9110, section 7.6.1).
var ofConnection = map[string]bool{
	"Connection": true, "Proxy-Connection": true, "Keep-Alive": true, "Te": true, "Transfer-Encoding": true, "Upgrade": true,
}

// OfConnection reports whether a header applies only to one connection. name must be canonical.
func OfConnection(name string) bool { return ofConnection[name] }

// Apply applies c to the header of another response. It does not set hop-by-hop headers.
func (c Changes) Apply(h http.Header) {
	for name, lines := range c.set {
		if !ofConnection[name] {
			h[name] = slices.Clone(lines)
		}
	}
	for name, lines := range c.added {
		if !ofConnection[name] {
			h[name] = append(slices.Clip(h[name]), lines...)
		}
	}
	for _, name := range c.deleted {
		delete(h, name)
	}
}

// trailers returns the trailers in h after the handler has returned. A trailer is either
// declared in the Trailer header, or has the prefix [http.TrailerPrefix].
func trailers(declared []string, h http.Header) (t http.Header) {
	for name := range h {
		if strings.HasPrefix(name, http.TrailerPrefix) {
			t = with(t, name, h[name])
		}
	}
	for _, line := range declared {
		for name := range strings.SplitSeq(line, ",") {
			name = http.CanonicalHeaderKey(strings.TrimSpace(name))
			if lines, ok := h[name]; ok {
				t = with(t, name, lines)
			}
		}
	}
	return t
}

// Personal reports whether a response is valid for only one client, because the handler set a
// cookie, or Vary contains * or User-Agent. header includes the values from outer middleware.
func Personal(c Changes, header http.Header) bool {
	return len(c.Values("Set-Cookie")) > 0 || VariesByClient(header)
}

// VariesByClient reports whether Vary contains * or User-Agent.
func VariesByClient(header http.Header) bool {
	vary := Values(header, "Vary")
	return has(vary, "*") || has(vary, "User-Agent")
}

// Private reports whether Cache-Control contains private or no-store.
func Private(header http.Header) bool {
	cache := Values(header, "Cache-Control")
	return has(cache, "private") || has(cache, "no-store")
}

// has reports whether comma-separated header lines contain element. It ignores case, and any
// argument after "=".
func has(lines []string, element string) bool {
	for _, line := range lines {
		for e := range strings.SplitSeq(line, ",") {
			e, _, _ = strings.Cut(e, "=")
			if strings.EqualFold(strings.TrimSpace(e), element) {
				return true
			}
		}
	}
	return false
}

var momentary = map[string]bool{
	"Set-Cookie": true, "Www-Authenticate": true, "Proxy-Authenticate": true, "Authentication-Info": true,
	"Proxy-Authentication-Info": true, "Date": true, "Content-Length": true, "Alt-Svc": true,
}

// Momentary reports whether a header or a trailer is valid only for one response, client or moment.
func Momentary(name string) bool {
	name = http.CanonicalHeaderKey(strings.TrimPrefix(name, http.TrailerPrefix))
	isRateLimit := strings.Contains(name, "Ratelimit") || strings.Contains(name, "Rate-Limit")
	isCORS := strings.HasPrefix(name, "Access-Control-")
	return momentary[name] || OfConnection(name) || isRateLimit || isCORS
}

// Storable returns the changes that also apply to a later response. It omits the [Momentary]
// headers and the headers that Connection names.
func (c Changes) Storable() Changes {
	named := make(map[string]bool)
	for _, line := range c.Values("Connection") {
		for name := range strings.SplitSeq(line, ",") {
			named[http.CanonicalHeaderKey(strings.TrimSpace(name))] = true
		}
	}
	return c.Without(func(name string) bool { return Momentary(name) || named[http.CanonicalHeaderKey(name)] })
}
