// Package rpcstatus finds the outcome of a gRPC, gRPC-Web or streaming Connect call. These
// protocols send the HTTP status 200 even if the call fails.
package rpcstatus

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"encoding/binary"
	"encoding/json"
	"io"
	"net/http"
	"strconv"
	"strings"
)

// codes lists Connect's name and the HTTP status of each gRPC code.
var codes = [...]struct {
	name   string
	status int
}{
	0:  {"ok", http.StatusOK},
	1:  {"canceled", 499},
	2:  {"unknown", http.StatusInternalServerError},
	3:  {"invalid_argument", http.StatusBadRequest},
	4:  {"deadline_exceeded", http.StatusGatewayTimeout},
	5:  {"not_found", http.StatusNotFound},
	6:  {"already_exists", http.StatusConflict},
	7:  {"permission_denied", http.StatusForbidden},
	8:  {"resource_exhausted", http.StatusTooManyRequests},
	9:  {"failed_precondition", http.StatusBadRequest},
	10: {"aborted", http.StatusConflict},
	11: {"out_of_range", http.StatusBadRequest},
	12: {"unimplemented", http.StatusNotImplemented},
	13: {"internal", http.StatusInternalServerError},
	14: {"unavailable", http.StatusServiceUnavailable},
	15: {"data_loss", http.StatusInternalServerError},
	16: {"unauthenticated", http.StatusUnauthorized},
}

// The flags in the first byte of a frame.
const (
	compressed  = 0x01
	connectEnd  = 0x02
	webTrailers = 0x80
)

// maxEndFrame limits the bytes that are kept of the frame with the status.
const maxEndFrame = 64 << 10

// A Reader skips the messages of a response body and keeps the frame that ends the body. The
// zero value is ready to use.
type Reader struct {
	prefix      [5]byte // flags and length of the current frame
	prefixLen   int
	unread      int64 // remaining bytes of the current frame
	end         []byte
	hasMessages bool
}

// Write reads the next bytes of the body. It never fails.
func (r *Reader) Write(p []byte) (int, error) {
	for rest := p; len(rest) > 0; {
		if r.unread == 0 {
			rest = r.readPrefix(rest)
			continue
		}
		n := int(min(r.unread, int64(len(rest))))
		if r.inEndFrame() {
			r.end = append(r.end, rest[:min(n, maxEndFrame-len(r.end))]...)
		}
		rest = rest[n:]
		r.unread -= int64(n)
	}
	return len(p), nil
}

func (r *Reader) readPrefix(p []byte) (rest []byte) {
	n := copy(r.prefix[r.prefixLen:], p)
	r.prefixLen += n
	if r.prefixLen == len(r.prefix) {
		r.prefixLen = 0
		r.unread = int64(binary.BigEndian.Uint32(r.prefix[1:]))
		r.hasMessages = r.hasMessages || !r.inEndFrame()
	}
	return p[n:]
}

func (r *Reader) inEndFrame() bool { return r.prefix[0]&(connectEnd|webTrailers) != 0 }

// HasMessages reports whether the body contains more than the status.
func (r *Reader) HasMessages() bool { return r.hasMessages }

// Status returns the HTTP status that corresponds to the outcome of the call, or 0 if it finds
// no outcome. h is the ResponseWriter's header after the handler has returned.
func (r *Reader) Status(h http.Header) int {
	code := cmp.Or(codeInHeader(h), r.codeInBody())
	if code == "" {
		return 0
	}
	for number, c := range codes {
		if code == c.name || code == strconv.Itoa(number) {
			return c.status
		}
	}
	return http.StatusInternalServerError
}

const statusField = "grpc-status"

func codeInHeader(h http.Header) string {
	for name, values := range h {
		if strings.EqualFold(strings.TrimPrefix(name, http.TrailerPrefix), statusField) && len(values) > 0 {
			return values[0]
		}
	}
	return ""
}

// codeInBody returns the status code in the frame that ends a Connect or gRPC-Web body, or "" if it
// finds none.
func (r *Reader) codeInBody() string {
	frame := r.end
	if r.prefix[0]&compressed != 0 {
		unzipped, err := gzip.NewReader(bytes.NewReader(frame))
		if err != nil {
			return ""
		}
		frame, _ = io.ReadAll(io.LimitReader(unzipped, maxEndFrame)) // The start can be enough.
	}
	if r.prefix[0]&connectEnd != 0 {
		return connectCode(frame)
	}
	for line := range strings.Lines(string(frame)) {
		if name, value, _ := strings.Cut(line, ":"); strings.EqualFold(name, statusField) {
			return strings.TrimSpace(value)
		}
	}
	return ""
}

func connectCode(frame []byte) string {
	var end struct{ Error *struct{ Code string } }
	switch {
	case json.Unmarshal(frame, &end) != nil:
		return ""
	case end.Error == nil:
		return "ok"
	default:
		return cmp.Or(end.Error.Code, "unknown")
	}
}
