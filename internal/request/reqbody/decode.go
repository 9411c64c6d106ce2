package reqbody

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"fmt"
	"io"
	"mime"
	"net/http"
	"strings"
	"unicode/utf8"
)

// A FormatError describes why a body cannot be decoded. Its text is safe to show
// to the client.
type FormatError string

func (e FormatError) Error() string { return string(e) }

// PeekContent combines [Peek] and [Decompress], up to [Limit]. Of a consumed body it returns
// the unread part, because the handler will read that part.
func PeekContent(r *http.Request) ([]byte, error) {
	raw, err := Peek(r, Limit(r))
	if len(raw) == 0 {
		return nil, err
	}
	return Decompress(r, raw)
}

// PeekJSON is like [PeekContent], but returns valid UTF-8 JSON without a byte order mark, or
// nil for an empty body. It validates each body only once.
func PeekJSON(r *http.Request) ([]byte, error) {
	text, err := PeekContent(r)
	if text == nil {
		return nil, err
	}
	text = bytes.TrimPrefix(text, []byte("\xef\xbb\xbf"))
	// json.Valid bounds the nesting depth, but accepts invalid UTF-8. Decoders
	// replace such bytes, so different inputs would become one value.
	b := bufferOf(r)
	if !b.validJSON {
		b.validJSON = utf8.Valid(text) && json.Valid(text)
	}
	if !b.validJSON {
		return nil, explainInvalidJSON(r.Header, text)
	}
	return text, nil
}

// bufferOf returns the Buffer of r, or a temporary one if outer middleware has removed the body.
func bufferOf(r *http.Request) *Buffer {
	if b, ok := r.Body.(*Buffer); ok {
		return b
	}
	return new(Buffer)
}

func explainInvalidJSON(h http.Header, text []byte) error {
	if err := CheckEncoding(h); err != nil {
		return err
	}
	if charset := foreignCharset(h, text); charset != "" {
		return FormatError("the body must be encoded in UTF-8, not " + charset)
	}
	// encoding/json has no error value for its depth limit.
	if err := json.Unmarshal(text, new(struct{})); err != nil && strings.Contains(err.Error(), "max depth") {
		return FormatError("the JSON is nested too deeply: the depth limit is 10000")
	}
	return FormatError("the body is not valid JSON")
}

// Decompress returns the content of raw, the result of [Peek], if it is gzip. It returns any
// other body unchanged, because middleware that decompresses often leaves Content-Encoding in
// place. The error is a [FormatError], [ErrFull], or a [*http.MaxBytesError] if the content is
// longer than [Limit].
func Decompress(r *http.Request, raw []byte) (content []byte, err error) {
	if !bytes.HasPrefix(raw, []byte("\x1f\x8b")) || !isGzip(contentEncoding(r.Header)) {
		return raw, nil
	}

	b := bufferOf(r)
	limit := Limit(r)
	if b.decompressed == nil || int64(len(b.decompressed)) > limit {
		b.decompressed, err = b.gunzip(raw, limit)
	}
	return b.decompressed, err
}

// gunzip decompresses raw to at most limit bytes, and counts the memory of the result.
func (b *Buffer) gunzip(raw []byte, limit int64) (content []byte, err error) {
	zr, err := gzip.NewReader(bytes.NewReader(raw))
	for err == nil {
		if len(content) == cap(content) {
			size := nextCapacity(content, limit)
			if err := b.countCopy(size); err != nil {
				return nil, err
			}
			content = grow(content, size)
		}

		content, err = readMore(content, zr)
		if int64(len(content)) > limit {
			return nil, &http.MaxBytesError{Limit: limit}
		}
	}

	if err != io.EOF {
		return nil, FormatError("the body is not valid gzip")
	}
	return content, nil
}

// CheckEncoding returns a [FormatError] if [Decompress] does not support the
// Content-Encoding in h.
func CheckEncoding(h http.Header) error {
	if name := contentEncoding(h); name != "" && name != "identity" && !isGzip(name) {
		return FormatError(fmt.Sprintf("Content-Encoding %.40q is not supported; use gzip or no compression", name))
	}
	return nil
}

func contentEncoding(h http.Header) string {
	return strings.ToLower(strings.Join(h["Content-Encoding"], ", "))
}

func isGzip(encoding string) bool { return encoding == "gzip" || encoding == "x-gzip" }

// foreignCharset names the encoding of a JSON text, or returns "" for UTF-8. JSON
// starts with an ASCII character, so zero bytes reveal UTF-16 and UTF-32.
func foreignCharset(h http.Header, text []byte) string {
	switch start := text[:min(len(text), 8)]; {
	case bytes.HasPrefix(start, []byte("\x1f\x8b")):
		return "gzip without a Content-Encoding header"
	case bytes.Contains(start, []byte{0, 0, 0}):
		return "UTF-32"
	case bytes.Count(start, []byte{0}) > 1:
		return "UTF-16"
	case utf8.Valid(text):
		return ""
	}
	_, params, _ := mime.ParseMediaType(h.Get("Content-Type"))
	if charset := params["charset"]; charset != "" && !strings.EqualFold(charset, "utf-8") {
		return fmt.Sprintf("%.40q", charset)
	}
	return "Latin-1 (ISO-8859-1) or another character encoding"
}
