package quota

import (
	"bytes"
	"encoding/binary"
	"io"
	"mime"
	"mime/multipart"
	"net/http"
	"strings"
	"sync"

	"github.com/reqlock/reqlock/internal/modelapi"
	"github.com/reqlock/reqlock/internal/request/reqbody"
)

// A lateBody estimates a stream or a large upload while the handler reads it. Without that
// estimate, a false Content-Type would make a prompt free if the response reports no usage.
type lateBody struct {
	io.ReadCloser
	header  http.Header
	assumed int64 // input tokens in the reservation

	mu    sync.Mutex // a proxy can still read after the handler has returned
	start []byte
	size  int64
}

// newLateBody returns nil if the default estimate can read r before the handler runs.
func newLateBody(r *http.Request) *lateBody {
	switch {
	case reqbody.Received(r):
		return nil
	case isRequestStream(r):
		return &lateBody{header: r.Header}
	case r.ContentLength > reqbody.SmallBody && declaresUpload(r.Header):
		return &lateBody{header: r.Header, assumed: modelapi.MediaTokens}
	}
	return nil
}

func (b *lateBody) Read(p []byte) (int, error) {
	const maxStart = 16 << 10
	n, err := b.ReadCloser.Read(p)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.start = append(b.start, p[:min(n, maxStart-len(b.start))]...)
	b.size += int64(n)
	return n, err
}

// extraTokens returns the input tokens beyond those in the reservation. b may be nil.
func (b *lateBody) extraTokens() int64 {
	if b == nil {
		return 0
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return max(inputTokens(b.header, b.start, b.size)-b.assumed, 0)
}

// hasType reports whether the Content-Type in h starts with one of the prefixes.
func hasType(h http.Header, prefixes ...string) bool {
	contentType := strings.ToLower(h.Get("Content-Type"))
	for _, prefix := range prefixes {
		if strings.HasPrefix(contentType, prefix) {
			return true
		}
	}
	return false
}

// declaresUpload reports whether h announces a file or a multipart form.
func declaresUpload(h http.Header) bool {
	return hasType(h, "multipart/", "audio/", "image/", "video/", "application/octet-stream", "application/pdf")
}

func isForm(h http.Header) bool { return hasType(h, "multipart/") }

// isUpload reports whether a body with this header and start carries files. Most handlers decode
// JSON of any Content-Type, so that header alone must not hide a prompt.
func isUpload(h http.Header, start []byte) bool {
	if !declaresUpload(h) {
		return false
	}
	const space = " \t\r\n\xef\xbb\xbf" // with the bytes of a byte order mark
	expected := `{"`
	for _, c := range start {
		if strings.IndexByte(space, c) >= 0 {
			continue
		}
		if c != expected[0] {
			return true
		}
		expected = expected[1:]
		if expected == "" {
			break
		}
	}
	return len(start) == 0
}

// peekUpload reads as much of a declared upload as its estimate needs.
func peekUpload(r *http.Request) ([]byte, error) {
	if isForm(r.Header) {
		return reqbody.PeekStart(r, reqbody.SmallBody)
	}
	return reqbody.PeekStart(r, 1)
}

// inputTokens estimates a body of size bytes that belongs to no model API, from its start. The
// other bytes of a form count as the rest of its last visible part.
func inputTokens(h http.Header, start []byte, size int64) int64 {
	switch {
	case !isUpload(h, start):
		return modelapi.TextTokens(size)
	case !isForm(h) || len(start) == 0:
		return modelapi.MediaTokens
	}

	_, params, _ := mime.ParseMediaType(h.Get("Content-Type"))
	var files, text int64
	unread := size // bytes of text if the body is not a form at all
	parts := multipart.NewReader(bytes.NewReader(start), params["boundary"])
	for {
		part, err := parts.NextRawPart()
		if err != nil {
			return files*modelapi.MediaTokens + modelapi.TextTokens(text+unread)
		}
		if part.FileName() != "" || declaresUpload(http.Header(part.Header)) {
			files++
			unread = 0
		} else {
			n, _ := io.Copy(io.Discard, part) // fails if start ends inside the part
			text += n
			unread = size - int64(len(start))
		}
	}
}

// isRPCStream reports whether r can be a two-way stream of gRPC or Connect. Its client may wait
// for a response before it ends the body. A unary gRPC call has the same headers.
func isRPCStream(r *http.Request) bool {
	return r.ContentLength < 0 && hasType(r.Header, "application/grpc", "application/connect+")
}

// isRequestStream is like isRPCStream, but also covers streams of JSON values.
func isRequestStream(r *http.Request) bool {
	return isRPCStream(r) || (r.ContentLength < 0 && isLineStream(r.Header))
}

func isLineStream(h http.Header) bool {
	return hasType(h, "application/x-ndjson", "application/jsonl", "application/json-seq")
}

// peekFirstMessage returns the first message of an RPC stream with its prefix, which consists
// of a flag byte and the length.
func peekFirstMessage(r *http.Request) ([]byte, error) {
	const prefix = 5
	start, err := reqbody.PeekStart(r, prefix)
	if len(start) < prefix {
		return nil, err
	}
	size := prefix + int64(binary.BigEndian.Uint32(start[1:]))
	if limit := reqbody.Limit(r); size > limit {
		return nil, &http.MaxBytesError{Limit: limit}
	}
	start, err = reqbody.PeekStart(r, size)
	return start[:min(int64(len(start)), size)], err
}
