package modelapi

import (
	"bytes"

	"github.com/reqlock/reqlock/internal/base/jsonscan"
	"github.com/reqlock/reqlock/internal/modelapi/sse"
)

const whitespace = " \t\r\n"

// A Stream reads a response of server-sent events. It must not be copied.
type Stream struct {
	parser    sse.Parser
	scanner   jsonscan.Scanner
	decoder   decoder
	head      [16]byte // start of the current event's data, without leading whitespace
	headLen   int
	dataLen   int64    // size of the current event's data
	name      [16]byte // start of the current event's name
	nameLen   int
	hasEvents bool
}

// Write reads the next bytes of the stream. It never fails.
func (s *Stream) Write(p []byte) (int, error) {
	for rest := p; len(rest) > 0; {
		rest = rest[s.next(rest).Len:]
	}
	return len(p), nil
}

// maxUnidentified is the number of events after which identify gives up.
const maxUnidentified = 16

// identify is like Write, but stops when more events will not change the API. It reports whether
// it has stopped.
func (s *Stream) identify(p []byte) bool {
	d := &s.decoder
	for d.api == nil && d.events < maxUnidentified {
		if len(p) == 0 {
			return false
		}
		token := s.next(p)
		p = p[token.Len:]
	}
	return true
}

// isEmpty reports whether the stream has had nothing except comments so far.
func (s *Stream) isEmpty() bool { return !s.hasEvents && !s.parser.InEvent() }

// End ends the stream. The last event counts even if its empty line is missing.
func (s *Stream) End() Result {
	d := &s.decoder
	if !s.parser.InEvent() {
		return d.streamResult(false)
	}

	isObject := s.inObject()
	valid := s.endEvent()
	expectsJSON := isObject || (d.api != nil && !d.sawEndMarker)
	return d.streamResult(expectsJSON && !valid)
}

// next consumes the first token of p.
func (s *Stream) next(p []byte) sse.Token {
	token := s.parser.Next(p)
	s.nameLen += copy(s.name[s.nameLen:], token.Name)
	if data := token.Data; len(data) > 0 {
		s.dataLen += int64(len(data))
		if s.headLen == 0 && data[0] != '{' {
			data = bytes.TrimLeft(data, whitespace)
		}
		s.headLen += copy(s.head[s.headLen:], data)
		if s.inObject() {
			s.scanner.Scan(data, &s.decoder)
		}
	}
	if token.Kind == sse.End {
		s.endEvent()
	}
	return token
}

func (s *Stream) inObject() bool { return s.headLen > 0 && s.head[0] == '{' }

// endEvent applies the current event and reports whether it was a JSON object or [DONE].
func (s *Stream) endEvent() bool {
	d := &s.decoder
	head := s.head[:s.headLen]
	isObject := s.inObject()
	size := s.dataLen
	name := bytes.TrimSpace(s.name[:s.nameLen])
	namedError := string(name) == "error"
	keepAlive := isKeepAlive(name)

	s.hasEvents = s.hasEvents || size > 0 || s.nameLen > 0
	s.headLen = 0
	s.dataLen = 0
	s.nameLen = 0
	d.usageOnly = false

	valid := isObject && s.scanner.End() == nil
	switch {
	case valid:
		// The decoder has already collected the members.
	case len(head) == 0 && !namedError:
		d.noteMessage(keepAlive || len(name) == 0)
		return false
	case string(bytes.TrimRight(head, whitespace)) == "[DONE]":
		d.applyDone()
		return true
	default: // Other data counts as an event without members.
		d.resetEvent()
		d.envelope.text = size
		keepAlive = keepAlive || (len(name) == 0 && isKeepAlive(head))
	}

	d.envelope.namedError = namedError
	d.envelope.keepAlive = keepAlive
	d.applyEvent(true)
	return valid
}
