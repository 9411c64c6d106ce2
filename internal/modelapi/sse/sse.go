// Package sse parses server-sent events incrementally, following section 9.2.6 of the HTML
// standard. The parser buffers no data, so events can have any size.
package sse

import (
	"bytes"
	"iter"
)

// A Kind describes the position of a [Token] in its event.
type Kind uint8

const (
	// Part belongs to an event that has not ended yet.
	Part Kind = iota
	// End ends an event. A comment line between events counts as an event without data,
	// because servers send keep-alive comments without an empty line.
	End
	// Tail is the LF of a CRLF whose CR was the preceding End.
	Tail
)

// A Token is a run of input bytes.
type Token struct {
	Kind Kind
	Len  int    // number of input bytes consumed, at least 1
	Data []byte // next fragment of the event's data, if any; read-only
	Name []byte // next fragment of an "event" field, including its leading space; read-only
}

// maxToken bounds the search for a line end.
const maxToken = 4 << 10

const (
	byteOrderMark = "\ufeff"
	dataPrefix    = "data: "
)

var newline = []byte{'\n'}

type state uint8

const (
	inName     state = iota
	beforeData       // after "data:", where one space is optional
	inData
	inEventName
	inComment // in a comment between events
	inIgnored // in any other line
)

// A Parser splits a stream into tokens. The zero value is ready to use.
type Parser struct {
	state   state
	name    [len("event")]byte
	nameLen int
	started bool // a byte order mark is no longer possible
	afterCR bool // the previous byte was a CR
	inEvent bool // the current event has a complete line
	hasData bool // the current event has a data field
}

// Next returns the first token of in, which must not be empty. The caller continues with
// in[Len:].
func (p *Parser) Next(in []byte) Token {
	afterCR := p.afterCR
	p.afterCR = false

	switch {
	case afterCR && in[0] == '\n' && p.inEvent:
		return Token{Len: 1}
	case afterCR && in[0] == '\n':
		return Token{Kind: Tail, Len: 1}
	case p.atLineStart() && !p.hasData && bytes.HasPrefix(in, []byte(dataPrefix)):
		// Fast path: the usual line is a single token.
		p.state = inData
		p.nameLen = len(p.name)
		p.hasData = true
		t := p.readValue(in[len(dataPrefix):min(len(in), maxToken)])
		t.Len += len(dataPrefix)
		return t
	case p.atLineStart() && in[0] == '\n':
		// Fast path: the empty line that ends an event.
		return Token{Kind: p.endLine('\n', true), Len: 1}
	case p.state == inName:
		return p.readName(in)
	default:
		return p.readValue(in[:min(len(in), maxToken)])
	}
}

func (p *Parser) atLineStart() bool { return p.state == inName && p.nameLen == 0 }

// InEvent reports whether the input so far stops inside an event.
func (p *Parser) InEvent() bool {
	return p.inEvent || p.nameLen > 0
}

// readName consumes a field name, or the part of it that is in the input. If the name is too long
// for a known field, the rest of the line is ignored.
func (p *Parser) readName(in []byte) Token {
	for i, c := range in {
		switch {
		case c == ':', c == '\r', c == '\n':
			return p.endName(c, i+1)
		case p.nameLen == len(p.name):
			p.state = inIgnored
			return Token{Len: i + 1}
		}
		p.name[p.nameLen] = c
		p.nameLen++
		if !p.started && string(p.name[:p.nameLen]) == byteOrderMark {
			p.started = true
			p.nameLen = 0
		}
	}
	return Token{Len: len(in)}
}

// endName handles the colon or line end c that follows a field name.
func (p *Parser) endName(c byte, consumed int) Token {
	t := Token{Len: consumed}
	switch {
	case string(p.name[:p.nameLen]) == "data":
		if p.hasData {
			t.Data = newline
		}
		p.state = beforeData
		p.hasData = true
	case string(p.name[:p.nameLen]) == "event":
		p.state = inEventName
	case p.nameLen == 0 && !p.inEvent:
		p.state = inComment
	default:
		p.state = inIgnored
	}

	if c != ':' {
		t.Kind = p.endLine(c, p.nameLen == 0)
	}
	return t
}

// readValue consumes the rest of a line, or the part of it that is in the input. The token has the
// text only for a data field or an event name.
func (p *Parser) readValue(in []byte) Token {
	value, _, _ := bytes.Cut(in, newline)
	if i := bytes.IndexByte(value, '\r'); i >= 0 {
		value = value[:i]
	}

	t := Token{Len: len(value)}
	switch p.state {
	case beforeData:
		p.state = inData
		t.Data = bytes.TrimPrefix(value, []byte(" "))
	case inData:
		t.Data = value
	case inEventName:
		t.Name = value
	}

	if t.Len < len(in) {
		t.Kind = p.endLine(in[t.Len], p.state == inComment)
		t.Len++
	}
	return t
}

func (p *Parser) endLine(c byte, endsEvent bool) Kind {
	p.state = inName
	p.nameLen = 0
	p.started = true
	p.afterCR = c == '\r'
	p.inEvent = !endsEvent

	if !endsEvent {
		return Part
	}
	p.hasData = false
	return End
}

// An Event is the text of one complete event, or of one comment line between events.
type Event []byte

// Field returns the value of the last field with the given name.
func (e Event) Field(name string) (value []byte, found bool) {
	for line := range bytes.SplitSeq(e, newline) {
		for line := range bytes.SplitSeq(line, []byte{'\r'}) {
			if n, v, _ := bytes.Cut(line, []byte{':'}); string(n) == name {
				value, found = bytes.TrimPrefix(v, []byte{' '}), true
			}
		}
	}
	return value, found
}

// IsEmptyLine reports whether e consists only of a line end.
func (e Event) IsEmptyLine() bool { return e[0] == '\r' || e[0] == '\n' }

// Cut splits an event that has fields before its final empty line.
func (e Event) Cut() (fields, emptyLine []byte) {
	fields = bytes.TrimSuffix(e[:len(e)-1], []byte{'\r'})
	return fields, e[len(fields):]
}

// A Splitter collects input until an event is complete. It drops the byte order mark and
// empty lines that end no event. The caller must limit the input. The zero value is ready to use.
type Splitter struct {
	// KeepEmptyLines makes each empty line that ends no event an Event of its own.
	KeepEmptyLines bool

	parser  Parser
	pending []byte
	started bool
}

// Split yields the events that in completes. An event is valid until the next one is yielded.
func (s *Splitter) Split(in []byte) iter.Seq[Event] {
	return func(yield func(Event) bool) {
		for len(in) > 0 {
			t := s.parser.Next(in)
			if t.Kind != Tail {
				s.pending = append(s.pending, in[:t.Len]...)
			}
			in = in[t.Len:]
			if t.Kind != End {
				continue
			}

			e := s.take()
			if !s.KeepEmptyLines && e.IsEmptyLine() {
				continue
			}
			if !yield(e) {
				return
			}
		}
	}
}

func (s *Splitter) take() Event {
	e := s.pending
	if e[len(e)-1] == '\r' {
		e = append(e, '\n') // replaces the Tail, which may not have arrived yet
	}
	if !s.started {
		e = bytes.TrimPrefix(e, []byte(byteOrderMark))
	}

	s.pending = e[:0]
	s.started = true
	return e
}

// Pending returns the start of the incomplete event.
func (s *Splitter) Pending() []byte { return s.pending }
