package fingerprint

import (
	"bytes"
	"crypto/sha256"
	"encoding/json/jsontext"
	"io"
	"net/http"
	"slices"
	"strings"
)

// sortBudget bounds the time and the memory of sortedHash. A name costs its length, and any other JSON token
// costs one. So about 10,000 members fit, and so does a message with a photo.
const sortBudget = 100_000

// fromBrowser reports whether a page has sent r. JavaScript encodes an object in the same order each time,
// so sorting could only merge two orders that the page has meant.
func fromBrowser(r *http.Request) bool { return strings.HasPrefix(r.UserAgent(), "Mozilla/") }

// sortedHash returns the hash of a JSON body after the members of each object have been sorted by name.
// No other byte moves, so a sorted body has its plain hash. The result is "" if the body is not JSON, or
// exceeds the budget.
//
// [jsontext.ReorderRawObjects] would remove whitespace, and copy a value once for each object around it.
func sortedHash(contentType string, body []byte) string {
	if !strings.Contains(strings.ToLower(contentType), "json") {
		return ""
	}

	r := memberReader{jsontext.NewDecoder(bytes.NewBuffer(body), jsontext.AllowDuplicateNames(true)), sortBudget}
	whole := &member{end: int64(len(body))}
	if !r.readValue(whole) {
		return ""
	}

	h := sha256.New()
	whole.writeSorted(h, body)
	return string(h.Sum(nil))
}

// A member is a name with its value, or the whole body.
type member struct {
	name       []byte      // unquoted, with its case folded
	start, end int64       // offsets in the body
	objects    [][]*member // outermost objects in the value
}

// writeSorted keeps the order of equal names, because encoding/json takes the last of "sum" and "Sum".
func (m *member) writeSorted(w io.Writer, body []byte) {
	written := m.start
	for _, object := range m.objects {
		sorted := slices.Clone(object)
		slices.SortStableFunc(sorted, func(a, b *member) int { return bytes.Compare(a.name, b.name) })
		for i, place := range object {
			_, _ = w.Write(body[written:place.start])
			sorted[i].writeSorted(w, body)
			written = place.end
		}
	}
	_, _ = w.Write(body[written:m.end])
}

// The methods of a memberReader report whether the JSON is valid, and fits the budget.
type memberReader struct {
	*jsontext.Decoder
	budget int
}

// readValue reads the value of m.
func (r *memberReader) readValue(m *member) bool {
	depth := r.StackDepth()
	for {
		token, err := r.ReadToken()
		if r.budget--; err != nil || r.budget < 0 {
			return false
		}
		if token.Kind() == '{' && !r.readMembers(m) {
			return false
		}
		if r.StackDepth() == depth {
			return true
		}
	}
}

// readMembers reads up to the closing brace of an object in the value of outer.
func (r *memberReader) readMembers(outer *member) bool {
	var object []*member
	for r.PeekKind() == '"' {
		quoted, err := r.ReadValue()
		if r.budget -= len(quoted); err != nil || r.budget < 0 {
			return false
		}

		name, _ := jsontext.AppendUnquote(nil, quoted) // ReadValue has checked it.
		m := &member{name: bytes.ToLower(bytes.ToUpper(name)), start: r.InputOffset() - int64(len(quoted))}
		if !r.readValue(m) {
			return false
		}
		m.end = r.InputOffset()
		object = append(object, m)
	}

	outer.objects = append(outer.objects, object)
	return true
}
