// Package jsonscan reports the values of JSON that arrives in pieces, in bounded memory.
//
// encoding/json and gjson both need a whole string in memory, and a model response can contain
// an image of many megabytes as one string. This scanner keeps only the start of each string.
package jsonscan

import (
	"errors"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// A Kind is the type of a JSON value.
type Kind uint8

// The kinds of values.
const (
	Null Kind = iota
	False
	True
	Number
	String
	Array
	Object
)

const (
	// MaxText is the number of bytes that are kept of a string, number or member name.
	MaxText = 128
	// MaxDepth is the deepest nesting that is accepted. encoding/json has the same limit.
	MaxDepth = 10_000
)

// Errors that [Scanner.End] returns.
var (
	ErrSyntax    = errors.New("jsonscan: invalid JSON")
	ErrTruncated = errors.New("jsonscan: the input ends inside a value")
)

// A Value describes one JSON value. It is valid only during the call that receives it.
type Value struct {
	Kind Kind

	// Path locates the value, as in ".choices.#.delta". "#" stands for any array index, and a
	// top-level value has an empty path. A "." or "#" in a member name appears as "?".
	Path  []byte
	Name  []byte // last element of Path
	Depth int    // number of elements in Path

	Text       []byte // first MaxText bytes of a number or a decoded string
	Len        int64  // decoded bytes of a string, or children of an array or object
	Start, End int64  // offsets in the input
}

// A Visitor receives each value when the value ends, so children come before their parent.
type Visitor interface{ Visit(*Value) }

type state uint8

const (
	wantValue state = iota
	wantName
	wantColon
	wantComma
	inString
	inEscape
	inUnicode
	inNumber
	inLiteral
	failed
)

// A container is an array or object that has not ended.
type container struct {
	kind     Kind
	pathLen  int
	start    int64
	children int64
}

// A Scanner reads a sequence of JSON values. The zero value is ready to use.
type Scanner struct {
	visitor Visitor
	state   state
	offset  int64
	open    []container
	path    []byte
	scalar  scalar
	text    [MaxText]byte // start of the current scalar
	value   Value
}

// Scan reads the next piece of input. It ignores everything after a syntax error.
func (s *Scanner) Scan(p []byte, v Visitor) {
	s.visitor = v
	for len(p) > 0 && s.state != failed {
		n := 1
		switch s.state {
		case inString:
			n = s.readString(p)
		case inEscape:
			s.readEscape(p[0])
		case inUnicode:
			s.readHexDigit(p[0])
		case inNumber:
			n = s.readNumber(p)
		case inLiteral:
			s.readLiteral(p[0])
		case wantName:
			n = s.readName(p)
		case wantValue:
			if p[0] == '"' { // the most frequent value
				s.state = inString
				s.scalar = scalar{kind: String, start: s.offset}
			} else {
				s.readStructure(p[0])
			}
		default:
			s.readStructure(p[0])
		}

		s.offset += int64(n)
		p = p[n:]
	}
}

// End ends the input and resets the Scanner. If the input is truncated or invalid, the visitor
// first receives the unfinished string, arrays and objects, as far as they were read.
func (s *Scanner) End() error {
	if s.state == inNumber && len(s.open) == 0 {
		s.endNumber(s.offset)
	}

	var err error
	switch {
	case s.state == failed:
		err = ErrSyntax
	case s.state != wantValue || len(s.open) > 0:
		err = ErrTruncated
	}

	inQuotes := s.state == inString || s.state == inEscape || s.state == inUnicode
	if inQuotes && !s.scalar.isName {
		s.emitScalar(s.offset)
	}
	for len(s.open) > 0 {
		s.pop(s.offset)
	}

	s.state = wantValue
	s.offset = 0
	return err
}

// readName is a fast path for the usual member name, which is in lower case and directly
// followed by its colon. It returns the number of bytes consumed.
func (s *Scanner) readName(p []byte) int {
	end := 1
	for end < min(len(p), MaxText) && p[end] >= '_' {
		end++
	}
	if p[0] != '"' || end+1 >= len(p) || p[end] != '"' || p[end+1] != ':' {
		s.readStructure(p[0])
		return 1
	}

	s.path = append(s.path[:s.parent().pathLen+1], p[1:end]...)
	s.state = wantValue
	return end + 2
}

// readStructure reads a byte outside of any scalar.
func (s *Scanner) readStructure(c byte) {
	switch {
	case c == ' ', c == '\n', c == '\r', c == '\t':
		// Skip whitespace.
	case c == '}' && s.canClose(Object, wantName), c == ']' && s.canClose(Array, wantValue):
		s.pop(s.offset + 1)
	case s.state == wantValue:
		s.beginValue(c)
	case s.state == wantName && c == '"':
		s.state = inString
		s.scalar = scalar{isName: true}
	case s.state == wantComma && c == ',' && s.parent().kind == Object:
		s.state = wantName
	case s.state == wantComma && c == ',', s.state == wantColon && c == ':':
		s.state = wantValue
	default:
		s.state = failed
	}
}

// beginValue starts the object, array, literal or number whose first byte is c.
func (s *Scanner) beginValue(c byte) {
	s.scalar = scalar{start: s.offset}
	switch c {
	case '{':
		s.push(Object, wantName)
	case '[':
		s.push(Array, wantValue)
	case 'n':
		s.beginLiteral(Null, "ull")
	case 't':
		s.beginLiteral(True, "rue")
	case 'f':
		s.beginLiteral(False, "alse")
	default:
		s.state = inNumber
		s.scalar.kind = Number
		s.readNumber([]byte{c})
	}
}

// beginLiteral handles the first letter of null, true or false. rest holds the other letters.
func (s *Scanner) beginLiteral(kind Kind, rest string) {
	s.state = inLiteral
	s.scalar.kind = kind
	s.scalar.rest = rest
}

func (s *Scanner) parent() *container { return &s.open[len(s.open)-1] }

// canClose reports whether a container of the given kind can end here. initial is the state
// that follows its opening bracket.
func (s *Scanner) canClose(kind Kind, initial state) bool {
	if len(s.open) == 0 || s.parent().kind != kind {
		return false
	}
	return s.state == wantComma || (s.state == initial && s.parent().children == 0)
}

func (s *Scanner) push(kind Kind, next state) {
	if len(s.open) == MaxDepth {
		s.state = failed
		return
	}

	if s.open == nil {
		s.open = make([]container, 0, 8)
		s.path = make([]byte, 0, 64)
	}
	s.open = append(s.open, container{kind: kind, pathLen: len(s.path), start: s.offset})
	s.path = append(s.path, ".#"...) // in an object, each name replaces the "#"
	s.state = next
}

func (s *Scanner) pop(end int64) {
	c := *s.parent()
	s.open = s.open[:len(s.open)-1]
	s.path = s.path[:c.pathLen]
	s.emit(c.kind, nil, c.children, c.start, end)
}

func (s *Scanner) endName() {
	name := s.keptText()
	for i, c := range name {
		if c == '.' || c == '#' {
			name[i] = '?'
		}
	}
	s.path = append(s.path[:s.parent().pathLen+1], name...)
	s.state = wantColon
}

// emit passes a complete value to the visitor, and sets the state for the input that follows.
func (s *Scanner) emit(kind Kind, text []byte, length, start, end int64) {
	v := &s.value
	v.Kind = kind
	v.Text = text
	v.Len = length
	v.Start, v.End = start, end
	v.Path = s.path
	v.Name = nil
	v.Depth = len(s.open)

	s.state = wantValue
	if v.Depth > 0 {
		parent := s.parent()
		parent.children++
		s.state = wantComma
		v.Name = s.path[parent.pathLen+1:]
	}

	s.visitor.Visit(v)
}

// A scalar is the string, name, number or literal that is being read.
type scalar struct {
	kind   Kind
	isName bool
	number numberState
	digits uint8 // digits of code that have been read
	code   rune  // value of the current \u escape
	start  int64
	length int64  // decoded bytes so far
	rest   string // missing letters of a literal
}

func (s *Scanner) appendText(p []byte) {
	if s.scalar.length < MaxText {
		copy(s.text[s.scalar.length:], p)
	}
	s.scalar.length += int64(len(p))
}

func (s *Scanner) keptText() []byte { return s.text[:min(s.scalar.length, MaxText)] }

func (s *Scanner) emitScalar(end int64) {
	s.emit(s.scalar.kind, s.keptText(), s.scalar.length, s.scalar.start, end)
}

// plain marks the bytes that stand for themselves in a string.
var plain = func() (table [256]bool) {
	for c := range table {
		table[c] = c >= ' ' && c != '"' && c != '\\'
	}
	return table
}()

// readString reads up to the next quote or backslash and returns the number of bytes consumed.
func (s *Scanner) readString(p []byte) int {
	n := 0
	for n < len(p) && plain[p[n]] {
		n++
	}
	s.appendText(p[:n])
	switch {
	case n == len(p):
		return n
	case p[n] == '\\':
		s.state = inEscape
	case p[n] != '"':
		s.state = failed
	case s.scalar.isName:
		s.endName()
	default:
		s.emitScalar(s.offset + int64(n) + 1)
	}
	return n + 1
}

func (s *Scanner) readEscape(c byte) {
	const escaped, decoded = `"\/bfnrt`, "\"\\/\b\f\n\r\t"
	switch i := strings.IndexByte(escaped, c); {
	case i >= 0:
		s.appendText([]byte{decoded[i]})
		s.state = inString
	case c == 'u':
		s.state = inUnicode
		s.scalar.code = 0
		s.scalar.digits = 0
	default:
		s.state = failed
	}
}

// readHexDigit reads one digit of a \u escape. Each half of a surrogate pair decodes to "??",
// which gives the pair its correct length in UTF-8.
func (s *Scanner) readHexDigit(c byte) {
	digit, err := strconv.ParseUint(string(rune(c)), 16, 4)
	if err != nil {
		s.state = failed
		return
	}
	s.scalar.code = s.scalar.code<<4 | rune(digit)
	s.scalar.digits++
	if s.scalar.digits < 4 {
		return
	}
	s.state = inString
	if utf16.IsSurrogate(s.scalar.code) {
		s.appendText([]byte("??"))
		return
	}
	var buf [utf8.UTFMax]byte
	s.appendText(utf8.AppendRune(buf[:0], s.scalar.code))
}

func (s *Scanner) readLiteral(c byte) {
	if c != s.scalar.rest[0] {
		s.state = failed
		return
	}
	s.scalar.rest = s.scalar.rest[1:]
	if s.scalar.rest == "" {
		s.emitScalar(s.offset + 1)
	}
}

// readNumber reads up to the end of the number and returns the number of bytes consumed.
func (s *Scanner) readNumber(p []byte) int {
	for n, c := range p {
		next, ok := s.scalar.number.next(c)
		if !ok {
			s.appendText(p[:n])
			s.endNumber(s.offset + int64(n))
			return n
		}
		s.scalar.number = next
	}
	s.appendText(p)
	return len(p)
}

func (s *Scanner) endNumber(end int64) {
	switch s.scalar.number {
	case afterZero, inInteger, inFraction, inExponent:
		s.emitScalar(end)
	default:
		s.state = failed
	}
}

// A numberState is a position in the number grammar of RFC 8259, section 6.
type numberState uint8

const (
	beforeNumber numberState = iota
	afterMinus
	afterZero
	inInteger
	afterPoint
	inFraction
	afterE
	afterSign
	inExponent
)

// next returns the state after c, or false if c cannot continue the number.
func (n numberState) next(c byte) (numberState, bool) {
	switch {
	case c == '-' && n == beforeNumber:
		return afterMinus, true
	case c == '-', c == '+':
		return afterSign, n == afterE
	case c == '.':
		return afterPoint, n == afterZero || n == inInteger
	case c == 'e', c == 'E':
		return afterE, n == afterZero || n == inInteger || n == inFraction
	case c < '0', c > '9':
		return n, false
	case n >= afterE:
		return inExponent, true
	case n >= afterPoint:
		return inFraction, true
	case c == '0' && n <= afterMinus:
		return afterZero, true
	default:
		return inInteger, n != afterZero
	}
}
