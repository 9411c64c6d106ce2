package keyfuncs

import (
	"errors"
	"net/http"
	"slices"
	"strconv"
	"strings"
)

// Join returns a Func that joins the values of parts with colons, as in "u1:s1". It escapes
// colons and percent signs in a value as %3A and %25, so different lists of values never give
// the same key. For example, user "a:b" and session "c" give "a%3Ab:c". A nested Join is
// escaped as one value.
//
// The Func returns the error of the first part that fails. An empty part is ErrMissing. Join
// panics if there are no parts, or if a part is nil.
func Join(parts ...Func) Func {
	mustHave("Join", parts...)
	parts = slices.Clone(parts)
	return func(r *http.Request) (string, error) {
		key := make([]byte, 0, 128) // stays on the stack, so a short key allocates only its string
		for i, part := range parts {
			value, err := part(r)
			if err != nil {
				return "", err
			}
			if value == "" {
				return "", missing("part "+strconv.Itoa(i+1)+" of the key", "")
			}
			if i > 0 {
				key = append(key, ':')
			}
			key = appendEscaped(key, value)
		}
		return string(key), nil
	}
}

// appendEscaped appends s with its colons and percent signs escaped. The encoding is
// reversible, so two lists of values never share a key.
func appendEscaped(key []byte, s string) []byte {
	for {
		i := strings.IndexAny(s, ":%")
		if i < 0 {
			return append(key, s...)
		}
		key = append(key, s[:i]...)
		if s[i] == ':' {
			key = append(key, "%3A"...)
		} else {
			key = append(key, "%25"...)
		}
		s = s[i+1:]
	}
}

// FirstOf returns a Func that tries fs in order and returns the first value. It tries the next
// Func only after ErrMissing or an empty value. It does not skip a malformed value, because a
// client could then choose the source. If all values are missing, the error matches ErrMissing
// and names every source.
//
// The key does not include its source. If the sources have different meanings, give each a
// namespace. Otherwise one user could get another user's key:
//
//	keyfuncs.FirstOf(
//		keyfuncs.Join(keyfuncs.Const("user"), keyfuncs.Header("X-User-ID")),
//		keyfuncs.Join(keyfuncs.Const("token"), keyfuncs.Bearer),
//	)
//
// FirstOf panics if fs is empty or contains nil.
func FirstOf(fs ...Func) Func {
	mustHave("FirstOf", fs...)
	fs = slices.Clone(fs)
	return func(r *http.Request) (string, error) {
		var none noneOf
		for i, f := range fs {
			value, err := f(r)
			if err == nil && value == "" {
				err = missing("key function "+strconv.Itoa(i+1), "")
			}
			if err == nil {
				return value, nil
			}
			if !errors.Is(err, ErrMissing) {
				return "", err
			}
			none = append(none, err)
		}
		return "", none
	}
}

// noneOf holds one ErrMissing error for each Func of a FirstOf.
type noneOf []error

func (e noneOf) Unwrap() []error { return e }

func (e noneOf) Error() string {
	var s strings.Builder
	for i, err := range e {
		if i > 0 {
			s.WriteString("; ")
		}
		text := err.Error()
		if i > 0 {
			text = strings.TrimPrefix(text, "keyfuncs: ")
		}
		s.WriteString(text)
	}
	return s.String()
}
