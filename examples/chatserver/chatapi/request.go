// Package chatapi reads requests and writes responses in the format of OpenAI's
// chat completions API. It is part of the chat server example.
package chatapi

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"unicode/utf8"

	"github.com/reqlock/reqlock/keyfuncs"
)

// The headers in which a client names its user and session.
const (
	UserHeader    = "X-User-ID"
	SessionHeader = "X-Session-ID"
)

// ResumableHeader makes a streamed answer resumable. Its value is an ID that the
// client chooses for the message. The response has the same header.
const ResumableHeader = "X-Resumable-Message"

const (
	// MaxLargeBody limits a request body, before and after decompression.
	MaxLargeBody = 32 << 20

	// MaxBody is the size up to which a body counts towards the server's memory bound only
	// while it arrives. A larger body counts until its request ends.
	MaxBody = keyfuncs.MaxBody
)

// ReadBody returns the request body as UTF-8 text: decompressed, and without a
// byte order mark. Afterwards r.Body contains that text.
func ReadBody(w http.ResponseWriter, r *http.Request) ([]byte, *Error) {
	if r.ContentLength > MaxLargeBody {
		return nil, readError(&http.MaxBytesError{Limit: MaxLargeBody}, "")
	}
	memory := new(meter)
	body, apiErr := readText(w, r, memory)
	if len(body) > MaxBody {
		context.AfterFunc(r.Context(), memory.release)
	} else {
		memory.release()
	}
	return body, apiErr
}

func readText(w http.ResponseWriter, r *http.Request, memory *meter) ([]byte, *Error) {
	body, err := memory.readAll(http.MaxBytesReader(w, r.Body, MaxLargeBody))
	if err != nil {
		return nil, readError(err, "The request body is incomplete.")
	}

	switch encoding := strings.ToLower(strings.Join(r.Header.Values("Content-Encoding"), ", ")); encoding {
	case "", "identity":
		// The body is not compressed.
	case "gzip", "x-gzip":
		if body, err = gunzip(body, memory); err != nil {
			return nil, readError(err, "The request body is not valid gzip.")
		}
		r.Header.Del("Content-Encoding")
	default:
		return nil, BadRequest(fmt.Sprintf("Content-Encoding %.40q is not supported. Use gzip or no compression.", encoding))
	}

	// encoding/json would silently replace invalid bytes. JSON starts with an
	// ASCII character, so an early zero byte reveals a wide encoding.
	switch {
	case bytes.IndexByte(body[:min(len(body), 4)], 0) >= 0:
		return nil, BadRequest("The request body must be encoded in UTF-8, not UTF-16 or UTF-32.")
	case !utf8.Valid(body):
		return nil, BadRequest("The request body must be encoded in UTF-8, not Latin-1 (ISO-8859-1) or another encoding.")
	}
	body = bytes.TrimPrefix(body, []byte("\uFEFF"))

	// The guard compares only bodies of known length, so chunked requests need this too.
	// MultiReader frees this copy when the guard has read it.
	r.Body = io.NopCloser(io.MultiReader(bytes.NewReader(body)))
	r.ContentLength = int64(len(body))
	return body, nil
}

func gunzip(compressed []byte, memory *meter) ([]byte, error) {
	zr, err := gzip.NewReader(bytes.NewReader(compressed))
	if err != nil {
		return nil, err
	}
	return memory.readAll(http.MaxBytesReader(nil, zr, MaxLargeBody))
}

func readError(err error, otherwise string) *Error {
	if errors.As(err, new(*http.MaxBytesError)) {
		return &Error{Status: http.StatusRequestEntityTooLarge, Message: "The request is larger than 32 MiB.", Code: "body_too_large"}
	}
	if errors.Is(err, errNoMemory) {
		return &Error{Status: http.StatusServiceUnavailable, Message: "The server is receiving too many large requests.", Code: "unavailable"}
	}
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return &Error{Status: http.StatusRequestTimeout, Message: "The request body did not arrive in time."}
	}
	return BadRequest(otherwise)
}
