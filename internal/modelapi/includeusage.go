package modelapi

import (
	"bytes"
	"cmp"
	"io"
	"strings"

	"github.com/reqlock/reqlock/internal/base/jsonscan"
)

// WithUsage returns the request's JSON with stream_options.include_usage set to true and no
// other change. It returns nil if the response reports usage anyway, or if the API is not known
// to accept the option.
//
// Call WithUsage once. Afterwards r does not keep the body in memory.
func (r *Request) WithUsage() (body io.Reader, length int64) {
	defer func() { r.body, r.edits = nil, nil }()
	body, growth := r.AddUsage(bytes.NewReader(r.body))
	return body, int64(len(r.body)) + growth
}

// AddUsage is like WithUsage for the result of [ScanRequest]. original must have the bytes that
// were scanned. growth is the change of their length.
func (r *Request) AddUsage(original io.Reader) (body io.Reader, growth int64) {
	if len(r.edits) == 0 {
		return nil, 0
	}
	var parts []io.Reader
	var offset int64
	for _, e := range r.edits {
		parts = append(parts, io.LimitReader(original, e.start-offset), skip{original, e.end - e.start}, strings.NewReader(e.text))
		growth += int64(len(e.text)) - (e.end - e.start)
		offset = e.end
	}
	return io.MultiReader(append(parts, original)...), growth
}

// A skip is an empty reader that discards n bytes of another reader.
type skip struct {
	from io.Reader
	n    int64
}

func (s skip) Read([]byte) (int, error) {
	_, err := io.CopyN(io.Discard, s.from, s.n)
	return 0, cmp.Or(err, io.EOF)
}

// An edit replaces a range of the body with text.
type edit struct {
	start, end int64
	text       string
}

// maxEdits bounds the memory for a body that repeats stream_options. Beyond it, only the first
// members and the last one are edited.
const maxEdits = 16

// streamOptions finds the edits that turn include_usage on. It edits duplicate members too.
type streamOptions struct {
	edits     []edit // in the order of the body
	present   bool   // the body has stream_options
	hasMember bool   // the current stream_options has include_usage
}

// collect adds the edit that v needs, if any.
func (o *streamOptions) collect(v value) {
	const member = `"include_usage":true`
	switch string(v.Path) {
	case ".stream_options.include_usage":
		o.hasMember = true
		if v.Kind != jsonscan.True {
			o.replace(v, "true")
		}
	case ".stream_options":
		if !v.isObject() {
			o.replace(v, "{"+member+"}")
		} else if !o.hasMember {
			o.insert(v, member)
		}
		o.present = true
		o.hasMember = false
	case "":
		if !o.present {
			o.insert(v, `"stream_options":{`+member+"}")
		}
	}
}

func (o *streamOptions) replace(v value, text string) { o.add(edit{v.Start, v.End, text}) }

func (o *streamOptions) insert(object value, member string) {
	if object.Len > 0 {
		member += ","
	}
	o.add(edit{object.Start + 1, object.Start + 1, member})
}

// add keeps the first edits and the last one, because a server uses the first or last duplicate.
func (o *streamOptions) add(e edit) {
	o.edits = append(o.edits[:min(len(o.edits), maxEdits-1)], e)
}
