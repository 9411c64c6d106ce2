package keyfuncs

import (
	"errors"
	"strconv"
	"strings"
)

// Errors for a request from which no key can be derived. Match them with [errors.Is].
var (
	// ErrMissing means that the value is absent or empty.
	ErrMissing = errors.New("keyfuncs: missing")
	// ErrMalformed means that the value is invalid, is ambiguous, or has an unsupported type.
	ErrMalformed = errors.New("keyfuncs: malformed")
)

// An Error names the part of the request whose value is missing or malformed. It never contains
// the value, so its text is safe to show to the client:
//
//	keyfuncs: header "X-User-ID": missing
type Error struct {
	Source string // such as "header" or "path value"
	Name   string // the name passed to the key function; "" if the source has only one value
	Err    error  // ErrMissing or ErrMalformed
	Detail string // an optional explanation or remedy
}

func (e *Error) Error() string {
	s := "keyfuncs: " + e.Source
	if e.Name != "" {
		s += " " + strconv.Quote(e.Name)
	}
	if e.Err != nil {
		s += ": " + strings.TrimPrefix(e.Err.Error(), "keyfuncs: ")
	}
	if e.Detail != "" {
		s += ": " + e.Detail
	}
	return s
}

func (e *Error) Unwrap() error { return e.Err }

func missing(source, name string) error {
	return &Error{Source: source, Name: name, Err: ErrMissing}
}

func malformed(source, name, detail string) error {
	return &Error{Source: source, Name: name, Err: ErrMalformed, Detail: detail}
}

// one returns the single value of a source that can be repeated. It rejects different values,
// because parsers disagree on whether to use the first, the last or all of them. A client could
// otherwise lock one value while the handler uses another.
func one(source, name string, values []string) (string, error) {
	if len(values) == 0 {
		return "", missing(source, name)
	}
	for _, v := range values[1:] {
		if v != values[0] {
			return "", malformed(source, name, "given more than once")
		}
	}
	if values[0] == "" {
		return "", missing(source, name)
	}
	return values[0], nil
}
