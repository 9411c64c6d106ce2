package reqbody

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"maps"
	"mime"
	"mime/multipart"
	"net/http"
	"reflect"
	"slices"
	"strings"
)

// A source describes the reader behind a request body.
//
// Content-Length usually shows whether a body is whole. It does not if the body is
// chunked, or if outer middleware has decompressed it. net/http has no API for
// these cases, so this file reads the state of the standard library's and quic-go's readers
// by reflection. An unknown type or field yields no information. The tests fail if a
// Go release renames one.
type source struct {
	kind     sourceKind
	started  bool          // whether the reader had been used before Peek
	received reflect.Value // byte counter of an HTTP/2 stream; safe to read after EOF
}

type sourceKind int

const (
	unknown sourceKind = iota
	network
	memory
	decompressor
)

// isWhole reports whether data, which was read to EOF, is the whole body of r.
func (s source) isWhole(r *http.Request, data []byte) bool {
	switch size := int64(len(data)); {
	case s.started:
		return s.kind != decompressor && size == r.ContentLength
	case size == r.ContentLength:
		return true
	case s.received.CanInt():
		return size == s.received.Int()
	case size == 0:
		return s.kind == network && r.ContentLength < 0
	default:
		return s.explainsLength(r, data)
	}
}

// explainsLength reports whether data is long enough to be the body of r, or is
// shorter because outer middleware has decoded it.
func (s source) explainsLength(r *http.Request, data []byte) bool {
	if int64(len(data)) >= r.ContentLength || s.kind == decompressor {
		return true
	}
	return s.kind == memory && (r.Header["Content-Encoding"] != nil || r.Header["Content-Length"] == nil || json.Valid(data))
}

// inspect describes body. The caller must not have read from body yet.
func inspect(body io.Reader) source {
	v := indirect(reflect.ValueOf(body))
	for depth := 0; depth < maxWrappers && v.Kind() == reflect.Struct; depth++ {
		switch v.Type().String() {
		case "http.body":
			if !field(v, "sawEOF").IsValid() {
				return source{}
			}
			return source{kind: network, started: anySet(v, "sawEOF") || anySet(field(v, "src"), "n", "buf", "checkEnd")}
		case "http.http2requestBody", "http2.requestBody":
			return source{received: field(field(v, "stream"), "bodyBytes")}
		case "http3.requestBody": // quic-go; without a length, the counter falls from 0
			remaining := field(v, "remainingContentLength")
			if !remaining.CanInt() {
				return source{}
			}
			return source{kind: network, started: remaining.Int() < 0}
		case "bytes.Reader", "strings.Reader", "bytes.Buffer":
			return source{kind: memory, started: anySet(v, "i", "off")}
		case "gzip.Reader":
			return source{kind: decompressor, started: anySet(v, "size")}
		case "reqbody.Buffer": // of an outer guard, or wrapped by a callback
			if !anySet(v, "peeked") {
				v = field(v, "body")
				continue
			}
			started := anySet(v, "offset", "spent") || anySet(field(v, "source"), "started")
			return source{kind: sourceKind(field(field(v, "source"), "kind").Int()), started: started}
		default:
			inner := unwrap(v)
			if !inner.IsValid() && decompresses(v, 4) {
				return source{kind: decompressor}
			}
			v = inner
		}
	}
	return source{}
}

const maxWrappers = 16

// unwrap returns the reader inside a wrapper such as io.NopCloser or
// http.MaxBytesReader. It returns the zero Value if v has a buffer or a second
// reader, because v can then return bytes that it has read earlier.
func unwrap(v reflect.Value) (inner reflect.Value) {
	for i := range v.NumField() {
		f := v.Field(i)
		reads := isReader(f)
		if f.Kind() == reflect.Slice || f.Kind() == reflect.Array || (reads && inner.IsValid()) {
			return reflect.Value{}
		}
		if reads {
			inner = f
		}
	}
	return indirect(inner)
}

func isReader(v reflect.Value) bool {
	if v.Kind() == reflect.Struct && v.CanAddr() {
		v = v.Addr()
	}
	return v.Type().Implements(reflect.TypeFor[io.Reader]())
}

// decompresses reports whether v is a decompressor, or wraps one within depth levels.
func decompresses(v reflect.Value, depth int) bool {
	if v.Kind() != reflect.Struct || depth == 0 {
		return false
	}
	if path := v.Type().PkgPath(); strings.Contains(path, "compress/") || strings.HasSuffix(path, "/brotli") {
		return true
	}
	for i := range v.NumField() {
		if f := v.Field(i); isReader(f) && decompresses(indirect(f), depth-1) {
			return true
		}
	}
	return false
}

// anySet reports whether v has one of the named fields with a non-zero value.
func anySet(v reflect.Value, names ...string) bool {
	for _, name := range names {
		if f := field(v, name); f.IsValid() && !f.IsZero() {
			return true
		}
	}
	return false
}

func field(v reflect.Value, name string) reflect.Value {
	if v.Kind() != reflect.Struct {
		return reflect.Value{}
	}
	return indirect(v.FieldByName(name))
}

func indirect(v reflect.Value) reflect.Value {
	for v.Kind() == reflect.Pointer || v.Kind() == reflect.Interface {
		v = v.Elem()
	}
	return v
}

type cachedKey struct{}

// WithCached returns a context that carries a framework's copy of the request body.
func WithCached(ctx context.Context, body []byte) context.Context {
	return context.WithValue(ctx, cachedKey{}, body)
}

func cached(r *http.Request) []byte {
	body, _ := r.Context().Value(cachedKey{}).([]byte)
	return body
}

// recoverContent returns the content of a body that outer middleware has consumed.
func (b *Buffer) recoverContent(r *http.Request, limit int64) (content []byte, err error) {
	rest := b.data // the part that was still unread
	mediaType, params, _ := mime.ParseMediaType(r.Header.Get("Content-Type"))
	switch body := cached(r); {
	case len(bytes.TrimSpace(rest)) > 0: // no copy includes this part
		return rest, ErrConsumed
	case len(body) > 0 && b.source.explainsLength(r, body):
		content = body
	case mediaType == "application/x-www-form-urlencoded" && len(r.PostForm) > 0:
		content = []byte(r.PostForm.Encode())
	case mediaType == "multipart/form-data" && hasParts(r.MultipartForm):
		if err := b.countCopy(min(contentSize(r.MultipartForm), limit)); err != nil {
			return nil, err
		}
		if content, err = encodeMultipart(r.MultipartForm, params["boundary"], limit); err != nil {
			return rest, ErrConsumed
		}
	default:
		return rest, ErrConsumed
	}
	if int64(len(content)) > limit {
		return nil, &http.MaxBytesError{Limit: limit}
	}
	return content, nil
}

// hasParts is false for the empty form that Request.MultipartReader leaves behind.
func hasParts(form *multipart.Form) bool {
	return form != nil && len(form.Value)+len(form.File) > 0
}

func contentSize(form *multipart.Form) (size int64) {
	for _, values := range form.Value {
		for _, value := range values {
			size += int64(len(value))
		}
	}
	for _, files := range form.File {
		for _, file := range files {
			size += file.Size
		}
	}
	return size
}

// encodeMultipart encodes form in a fixed order. It truncates files once the
// result is longer than limit.
func encodeMultipart(form *multipart.Form, boundary string, limit int64) ([]byte, error) {
	var out bytes.Buffer
	out.Grow(int(min(contentSize(form), limit)) + firstCapacity) // with room for the headers
	w := multipart.NewWriter(&out)
	if err := w.SetBoundary(boundary); err != nil {
		return nil, err
	}
	for _, name := range slices.Sorted(maps.Keys(form.Value)) {
		for _, value := range form.Value[name] {
			if err := w.WriteField(name, value); err != nil {
				return nil, err
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(form.File)) {
		for _, file := range form.File[name] {
			if err := writeFile(w, file, limit-int64(out.Len())); err != nil {
				return nil, err
			}
		}
	}
	err := w.Close()
	return out.Bytes(), err
}

func writeFile(w *multipart.Writer, file *multipart.FileHeader, limit int64) error {
	content, err := file.Open()
	if err != nil {
		return err
	}
	defer content.Close()
	part, err := w.CreatePart(file.Header)
	if err == nil {
		_, err = io.Copy(part, io.LimitReader(content, limit))
	}
	return err
}
