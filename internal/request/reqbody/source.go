package reqbody

import (
	"encoding/json"
	"io"
	"net/http"
	"reflect"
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
	noChunk  bool          // whether the reader is chunked, and had not read a chunk with data before Peek
	gzip     bool          // whether the reader is a gzip.Reader, the only decompressor for which started is known
	received reflect.Value // byte counter of an HTTP/2 stream; safe to read after EOF
}

type sourceKind int

const (
	unknown      sourceKind = iota
	network                 // the server's own reader
	memory                  // a copy that outer middleware has made
	decompressor            // a reader whose output does not match the Content-Length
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
		return s.gzip || (s.kind == network && r.ContentLength < 0)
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
	if s.kind != memory {
		return false
	}

	headerSuggestsDecoding := r.Header["Content-Encoding"] != nil || r.Header["Content-Length"] == nil
	return headerSuggestsDecoding || json.Valid(data)
}

// HadContent reports whether the body of r is known not to have been empty. Call it after [Peek] has
// returned [ErrConsumed].
func HadContent(r *http.Request) bool {
	if r.ContentLength >= 0 {
		return r.ContentLength > 0
	}

	b := bufferOf(r)
	if b.err == io.EOF && b.source.received.CanInt() {
		return b.source.received.Int() > 0
	}
	s := b.source
	if !s.started && s.kind != decompressor { // Even an empty compressed body has a chunk.
		s = describeServer(b.serverBody)
	}
	return s.started && !s.noChunk
}

// SetServerBody gives a [Buffer] the HTTP/1 server's own reader. [HadContent] needs that reader if a
// wrapper or a copy hides it.
func SetServerBody(body io.ReadCloser, serverBody reflect.Value) {
	if b, ok := body.(*Buffer); ok {
		b.serverBody = serverBody
	}
}

// EndedEmpty reports whether the HTTP/1 server's own reader has reached the end of a chunked body without
// any data. Behind a wrapper or a copy, such a body looks consumed.
func EndedEmpty(serverBody reflect.Value) bool {
	s := describeServer(serverBody)
	return s.started && s.noChunk
}

func describeServer(serverBody reflect.Value) (s source) {
	if body := indirect(serverBody); body.IsValid() {
		s, _ = describeForeign(body)
	}
	return s
}

const (
	maxWrappers          = 16
	maxDecompressorDepth = 4
)

// inspect looks through the wrappers of body, and describes the first reader that shows whether
// a part of the body was already read. The caller must not have read from body yet.
func inspect(body io.Reader) source {
	v := indirect(reflect.ValueOf(body))
	for depth := 0; depth < maxWrappers && v.Kind() == reflect.Struct; depth++ {
		if b := asBuffer(v); b != nil { // of an outer guard, or wrapped by a callback
			if b.peeked {
				return b.describe()
			}
			v = indirect(reflect.ValueOf(b.body)) // Until Peek, a Buffer only passes reads on.
			continue
		}

		if s, known := describeForeign(v); known {
			return s
		}

		inner := unwrap(v)
		if !inner.IsValid() && decompresses(v, maxDecompressorDepth) {
			return source{kind: decompressor}
		}
		v = inner
	}
	return source{}
}

// asBuffer returns the address of v if v is a Buffer, and otherwise nil. It cannot use v.Interface,
// which panics if v comes from a wrapper's unexported field, as in http.MaxBytesReader.
func asBuffer(v reflect.Value) *Buffer {
	if v.Type() != reflect.TypeFor[Buffer]() || !v.CanAddr() {
		return nil
	}
	return (*Buffer)(v.Addr().UnsafePointer())
}

// describe describes a Buffer that has read ahead. That has used the original reader, but has lost
// no bytes, so only reads before Peek and reads from the Buffer itself count.
func (b *Buffer) describe() source {
	readSincePeek := b.offset != 0 || b.spent
	return source{
		kind:    b.source.kind,
		started: readSincePeek || b.source.started,
		noChunk: b.source.noChunk && !readSincePeek,
		gzip:    b.source.gzip,
	}
}

// describeForeign describes a reader of the standard library or of quic-go by its private fields.
// known is false for any other type.
func describeForeign(v reflect.Value) (s source, known bool) {
	switch v.Type().String() {
	case "http.body":
		if !field(v, "sawEOF").IsValid() {
			return source{}, true
		}
		src := field(v, "src")
		chunked := field(src, "checkEnd").IsValid() // The request cannot show this, because a decompressor removes its length.
		sawChunk := anySet(src, "n", "buf", "checkEnd")
		return source{kind: network, started: sawChunk || anySet(v, "sawEOF"), noChunk: chunked && !sawChunk}, true

	case "http2.requestBody":
		return source{received: field(field(v, "stream"), "bodyBytes")}, true

	case "http3.requestBody": // quic-go; without a length, the counter falls from 0
		remaining := field(v, "remainingContentLength")
		if !remaining.CanInt() {
			return source{}, true
		}
		return source{kind: network, started: remaining.Int() < 0}, true

	case "bytes.Reader", "strings.Reader", "bytes.Buffer":
		return source{kind: memory, started: anySet(v, "i", "off")}, true

	case "gzip.Reader":
		started := anySet(v, "size", "err") // At the end, size is 0 again.
		return source{kind: decompressor, started: started, gzip: v.FieldByName("err").IsValid()}, true
	}
	return source{}, false
}

// unwrap returns the reader inside a wrapper such as io.NopCloser or
// http.MaxBytesReader. It returns the zero Value if v has a buffer or a second
// reader, because v can then return bytes that it has read earlier.
func unwrap(v reflect.Value) (inner reflect.Value) {
	for i := range v.NumField() {
		f := v.Field(i)
		reads := isReader(f)
		mayBuffer := f.Kind() == reflect.Slice || f.Kind() == reflect.Array
		isSecondReader := reads && inner.IsValid()
		if mayBuffer || isSecondReader {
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
