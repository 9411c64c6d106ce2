package modelapi

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
)

// A Format describes the body of a response. The zero value describes a body that is not read.
type Format struct {
	Framing    Framing
	API        *API // set for Events, as soon as the header or an event shows it
	Compressed bool // the handler writes compressed bytes, which cannot be read
	Undeclared bool // the body has Events, although the Content-Type does not say so
}

// A Framing is the outer syntax of a body.
type Framing uint8

const (
	Opaque    Framing = iota // no body, or a type that no model API uses
	Text                     // plain text or no type; read as JSON, because handlers omit the type
	JSON                     // one JSON value
	JSONLines                // a stream of JSON values
	Events                   // server-sent events
	RPC                      // frames of gRPC, gRPC-Web or Connect
)

// AcceptsEvents reports whether events and IDs can be added to the body.
func (f Format) AcceptsEvents() bool { return f.Framing == Events && !f.Compressed && !f.Undeclared }

// formatOf returns the format that a header declares. outerEncoding is the Content-Encoding from
// before the handler ran. The middleware that has set it compresses the bytes later.
func formatOf(status int, h http.Header, outerEncoding []string) (f Format) {
	switch status {
	case http.StatusSwitchingProtocols, http.StatusNoContent, http.StatusPartialContent, http.StatusNotModified:
		return Format{}
	}

	encoding := headerValues(h, "Content-Encoding")
	if n := len(outerEncoding); n <= len(encoding) && slices.Equal(encoding[:n], outerEncoding) {
		encoding = encoding[n:]
	}

	f.Framing = framingOf(h)
	f.Compressed = slices.ContainsFunc(encoding, compresses)
	if f.Framing == Events && status == http.StatusOK {
		f.API = declaredAPI(h)
	}
	return f
}

func declaredAPI(h http.Header) *API {
	for _, api := range apis {
		if api.header != "" && headerValues(h, api.header) != nil {
			return api
		}
	}
	return nil
}

// compresses reports false for the encodings that handlers set to switch a compressor off.
func compresses(encoding string) bool {
	return encoding != "" && !strings.EqualFold(encoding, "identity") && !strings.EqualFold(encoding, "none")
}

// framingOf returns the framing that the last Content-Type in h declares.
func framingOf(h http.Header) Framing {
	var mediaType string
	if values := headerValues(h, "Content-Type"); len(values) > 0 {
		mediaType, _, _ = strings.Cut(values[len(values)-1], ";")
	}
	mediaType = strings.ToLower(strings.TrimSpace(mediaType))

	switch {
	case mediaType == "text/event-stream":
		return Events
	case mediaType == "", mediaType == "text/plain":
		return Text
	case strings.HasPrefix(mediaType, "application/grpc"), strings.HasPrefix(mediaType, "application/connect+"):
		return RPC
	case strings.HasSuffix(mediaType, "ndjson"), strings.HasSuffix(mediaType, "jsonl"):
		return JSONLines
	case strings.HasSuffix(mediaType, "json"):
		return JSON
	default:
		return Opaque
	}
}

// sniff corrects f with the first bytes of the body. h is the current header, which can have a
// Content-Type that the handler has set too late.
func (f Format) sniff(h http.Header, start []byte) Format {
	startsWith := func(prefix string) bool { return bytes.HasPrefix(start, []byte(prefix)) }
	switch {
	case startsWith("\x1f\x8b"): // gzip, which the handler and outer middleware can both have declared
		f.Compressed = true
	case f.Framing == Text && (startsWith("data:") || startsWith("event:") || framingOf(h) == Events):
		f.Framing = Events
		f.Undeclared = true
	}
	return f
}

// headerValues also finds a header whose name is not in canonical form.
func headerValues(h http.Header, name string) []string {
	if values := h[name]; values != nil {
		return values
	}
	for other, values := range h {
		if len(other) == len(name) && strings.EqualFold(other, name) {
			return values
		}
	}
	return nil
}

// A Failure is the reason why a stream ends early.
type Failure struct {
	Status          int
	Reason, Message string
	Body            []byte // data of the event, unless the API has its own format
}

// ErrorEvent returns a server-sent event that the clients of api report as an error.
func ErrorEvent(api *API, f Failure) []byte {
	if api != nil && api.errorEvent != nil {
		return api.errorEvent(f)
	}
	data := bytes.ReplaceAll(bytes.TrimSpace(f.Body), []byte("\n"), []byte("\ndata: "))
	return fmt.Appendf(nil, "event: error\ndata: %s\n\n", data)
}

func quote(s string) []byte {
	quoted, _ := json.Marshal(s) // cannot fail for a string
	return quoted
}
