package keyfuncs_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/reqlock/reqlock/keyfuncs"
)

// want is the expected result of a Func: a key, or an error that matches err and has this text.
type want struct {
	key  string
	err  error
	text string
}

func is(key string) want { return want{key: key} }

func missing(text string) want { return want{err: keyfuncs.ErrMissing, text: text} }

func malformed(text string) want { return want{err: keyfuncs.ErrMalformed, text: text} }

func (w want) check(t *testing.T, f keyfuncs.Func, r *http.Request) {
	t.Helper()
	key, err := f(r)
	if w.err != nil {
		require.ErrorIs(t, err, w.err)
		assert.EqualError(t, err, w.text)
		assert.Empty(t, key)
		return
	}
	require.NoError(t, err)
	assert.Equal(t, w.key, key)
}

func request(header ...string) *http.Request {
	r := httptest.NewRequest(http.MethodPost, "/", nil)
	for i := 0; i < len(header); i += 2 {
		r.Header.Add(header[i], header[i+1])
	}
	return r
}

func value(s string) keyfuncs.Func {
	return func(*http.Request) (string, error) { return s, nil }
}

func fails(err error) keyfuncs.Func {
	return func(*http.Request) (string, error) { return "", err }
}

func TestConst(t *testing.T) {
	is("cart").check(t, keyfuncs.Const("cart"), request())
}

func TestHash(t *testing.T) {
	broken := errors.New("session store is down")
	// printf hello | sha256sum
	is("2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824").check(t, keyfuncs.Hash(value("hello")), request())
	missing("keyfuncs: value to hash: missing").check(t, keyfuncs.Hash(value("")), request())
	want{err: broken, text: broken.Error()}.check(t, keyfuncs.Hash(fails(broken)), request())
}

func TestProgrammerErrorsPanic(t *testing.T) {
	some := value("x")
	for text, construct := range map[string]func(){
		"keyfuncs: Join: needs at least one Func":                        func() { keyfuncs.Join() },
		"keyfuncs: Join: Func 2 of 3 is nil":                             func() { keyfuncs.Join(some, nil, some) },
		"keyfuncs: FirstOf: needs at least one Func":                     func() { keyfuncs.FirstOf() },
		"keyfuncs: FirstOf: Func 1 of 1 is nil":                          func() { keyfuncs.FirstOf(nil) },
		"keyfuncs: Hash: Func 1 of 1 is nil":                             func() { keyfuncs.Hash(nil) },
		"keyfuncs: Int: Func 1 of 1 is nil":                              func() { keyfuncs.Int(nil) },
		"keyfuncs: UUID: Func 1 of 1 is nil":                             func() { keyfuncs.UUID(nil) },
		"keyfuncs: Fold: Func 1 of 1 is nil":                             func() { keyfuncs.Fold(nil) },
		"keyfuncs: Sorted: Func 2 of 2 is nil":                           func() { keyfuncs.Sorted(some, nil) },
		"keyfuncs: Const: the value is empty":                            func() { keyfuncs.Const("") },
		"keyfuncs: Header: the name is empty":                            func() { keyfuncs.Header("") },
		"keyfuncs: Cookie: the name is empty":                            func() { keyfuncs.Cookie("") },
		"keyfuncs: Query: the name is empty":                             func() { keyfuncs.Query("") },
		"keyfuncs: PathValue: the name is empty":                         func() { keyfuncs.PathValue("") },
		"keyfuncs: FormValue: the name is empty":                         func() { keyfuncs.FormValue("") },
		`keyfuncs: JSON: path "": a key is empty`:                        func() { keyfuncs.JSON("") },
		`keyfuncs: JSON: path "a..b": a key is empty`:                    func() { keyfuncs.JSON("a..b") },
		`keyfuncs: JSON: path "a.": a key is empty`:                      func() { keyfuncs.JSON("a.") },
		`keyfuncs: JSON: path "a\\": nothing follows the last backslash`: func() { keyfuncs.JSON(`a\`) },
		`keyfuncs: JSON: path "items.#.id": only keys and indexes with dots between make a key; write \# for the character itself`: func() { keyfuncs.JSON("items.#.id") },
		`keyfuncs: JSON: path "us*r": only keys and indexes with dots between make a key; write \* for the character itself`:       func() { keyfuncs.JSON("us*r") },
		`keyfuncs: JSON: path "a|@reverse": only keys and indexes with dots between make a key; write \| for the character itself`: func() { keyfuncs.JSON("a|@reverse") },
		`keyfuncs: JSON: path "{a,b}": only keys and indexes with dots between make a key; write \{ for the character itself`:      func() { keyfuncs.JSON("{a,b}") },
		`keyfuncs: JSON: path "items[0]": only keys and indexes with dots between make a key; write \[ for the character itself`:   func() { keyfuncs.JSON("items[0]") },
		"keyfuncs: RemoteIP: a trusted prefix is invalid":                                                                          func() { keyfuncs.RemoteIP(netip.Prefix{}) },
		"keyfuncs: RemoteIP: trusting 0.0.0.0/0 would let every client choose its address":                                         func() { keyfuncs.RemoteIP(netip.MustParsePrefix("0.0.0.0/0")) },
		"keyfuncs: RemoteIP: trusting ::/0 would let every client choose its address":                                              func() { keyfuncs.RemoteIP(netip.MustParsePrefix("::/0")) },
	} {
		t.Run(text, func(t *testing.T) { assert.PanicsWithValue(t, text, construct) })
	}
}

func TestArgumentsAreCopied(t *testing.T) {
	parts := []keyfuncs.Func{value("a"), value("b")}
	join, first := keyfuncs.Join(parts...), keyfuncs.FirstOf(parts...)
	clear(parts)
	is("a:b").check(t, join, request())
	is("a").check(t, first, request())
}

func TestZeroRequestIsMissing(t *testing.T) {
	for name, f := range map[string]keyfuncs.Func{
		"Header": keyfuncs.Header("X-User-ID"), "Query": keyfuncs.Query("q"), "PathValue": keyfuncs.PathValue("id"),
		"Cookie": keyfuncs.Cookie("sid"), "FormValue": keyfuncs.FormValue("f"), "JSON": keyfuncs.JSON("a"),
		"RemoteIP": keyfuncs.RemoteIP(), "Method": keyfuncs.Method, "Host": keyfuncs.Host, "Path": keyfuncs.Path,
		"Pattern": keyfuncs.Pattern, "Bearer": keyfuncs.Bearer,
	} {
		_, err := f(&http.Request{})
		assert.ErrorIs(t, err, keyfuncs.ErrMissing, name)
	}
}

func TestErrorOfACustomFunc(t *testing.T) {
	err := error(&keyfuncs.Error{Source: "session", Name: "sid", Err: keyfuncs.ErrMissing, Detail: "sign in first"})
	assert.EqualError(t, err, `keyfuncs: session "sid": missing: sign in first`)
	assert.ErrorIs(t, err, keyfuncs.ErrMissing)
	assert.NotErrorIs(t, err, keyfuncs.ErrMalformed)
	assert.EqualError(t, &keyfuncs.Error{Source: "session"}, "keyfuncs: session")
}

func joined(parts ...string) keyfuncs.Func {
	fs := make([]keyfuncs.Func, len(parts))
	for i, p := range parts {
		fs[i] = value(p)
	}
	return keyfuncs.Join(fs...)
}

func TestJoin(t *testing.T) {
	broken := errors.New("session store is down")
	is("u1:s1").check(t, joined("u1", "s1"), request())
	is("u1").check(t, joined("u1"), request())
	is("a%3Ab:100%25").check(t, joined("a:b", "100%"), request())
	missing("keyfuncs: part 2 of the key: missing").check(t, joined("u1", "", "s1"), request())
	want{err: broken, text: broken.Error()}.check(t, keyfuncs.Join(value("u1"), fails(broken), value("")), request())
	missing(`keyfuncs: header "A": missing`).check(t, keyfuncs.Join(keyfuncs.Header("A"), keyfuncs.Header("B")), request())
}

func TestJoinGivesDifferentPartsDifferentKeys(t *testing.T) {
	big := strings.Repeat("x", 100_000)
	lists := [][]string{
		{"a:b", "c"}, {"a", "b:c"}, {"a", "b", "c"}, {"a:b:c"}, {"a", "b"}, {"a:b"}, {"a"}, {"a:"}, {":a"}, {":"}, {":", ":"}, {"::"}, {":::"},
		{"a%3Ab"}, {"a%3ab"}, {"a%253Ab"}, {"%", "3A"}, {"%3A"}, {"%"}, {"%", "%"}, {"%25"}, {`a\:b`}, {`a\`, "b"},
		{"{a}", "b"}, {"{a", "}b"}, {"a}", "{b"}, {"{a}:b"},
		{"a\nb"}, {"a", "\nb"}, {"a\n", "b"}, {"a\r\n", "b"}, {"a\x00", "b"}, {"a", "\x00b"}, {" a", "b"}, {"a ", "b"}, {"a", " b"},
		{"\xff", "\xfe"}, {"\xfe", "\xff"}, {"\xff\xfe"}, {"\ufffd", "\ufffd"}, {"\xc3", "\xa9"}, {"é"},
		{big}, {big, "x"}, {"x", big}, {big + "x"}, {big[1:], "x"}, {big + ":x"}, {strings.Repeat(":", 100_000)}, {strings.Repeat("%3A", 100_000)},
	}

	seen := map[string][]string{}
	for _, list := range lists {
		key, err := joined(list...)(request())
		require.NoError(t, err)
		assert.NotContains(t, seen, key, "%.40q", list)
		seen[key] = list
	}
	assert.Len(t, seen, len(lists))
}

func TestNestedJoinsGiveDifferentKeys(t *testing.T) {
	a, b, c := value("a"), value("b"), value("c")
	seen := map[string]bool{}
	for _, f := range []keyfuncs.Func{
		keyfuncs.Join(a, b, c), keyfuncs.Join(keyfuncs.Join(a, b), c), keyfuncs.Join(a, keyfuncs.Join(b, c)), keyfuncs.Join(keyfuncs.Join(a, b, c)),
	} {
		key, err := f(request())
		require.NoError(t, err)
		seen[key] = true
	}
	assert.Len(t, seen, 4)
}

// escapeLikeParts generates parts from the characters of the encoding, so that collisions are likely.
func escapeLikeParts() *rapid.Generator[[]string] {
	piece := rapid.SampledFrom([]string{":", "%", "%3A", "%25", "3A", "25", "3", "A", "a", "{", "}", "\n", "\\", "\xff", "é"})
	part := rapid.Map(rapid.SliceOfN(piece, 1, 4), func(pieces []string) string { return strings.Join(pieces, "") })
	return rapid.SliceOfN(part, 1, 4)
}

// If the parts can be recovered from the key, two different lists cannot have the same key.
func TestJoinIsReversible(t *testing.T) {
	unescape := strings.NewReplacer("%3A", ":", "%25", "%")
	rapid.Check(t, func(t *rapid.T) {
		parts := rapid.OneOf(escapeLikeParts(), rapid.SliceOfN(rapid.StringN(1, -1, -1), 1, 5)).Draw(t, "parts")
		key, err := joined(parts...)(request())
		require.NoError(t, err)
		var apart []string
		for escaped := range strings.SplitSeq(key, ":") {
			apart = append(apart, unescape.Replace(escaped))
		}
		assert.Equal(t, parts, apart)
	})
}

// drawKey returns a Join of random values and nested Joins, and the Key of the same values.
func drawKey(t *rapid.T, depth int) (keyfuncs.Func, string) {
	values := rapid.OneOf(escapeLikeParts(), rapid.SliceOfN(rapid.String(), 1, 4)).Draw(t, "values")
	parts := make([]keyfuncs.Func, len(values))
	for i := range values {
		parts[i] = value(values[i])
		if depth > 0 && rapid.Bool().Draw(t, "nested") {
			parts[i], values[i] = drawKey(t, depth-1)
		}
	}
	return keyfuncs.Join(parts...), keyfuncs.Key(values...)
}

func TestKeyEqualsJoin(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		join, key := drawKey(t, 2)

		joined, err := join(request())
		assert.Equal(t, joined, key)
		assert.Equal(t, key == "", errors.Is(err, keyfuncs.ErrMissing))
	})
}

func TestKeyIsEmptyIfAValueIsMissing(t *testing.T) {
	assert.Empty(t, keyfuncs.Key())
	assert.Empty(t, keyfuncs.Key("order", ""))
}

func TestFirstOf(t *testing.T) {
	broken := errors.New("session store is down")
	header, query := keyfuncs.Header("X-User-ID"), keyfuncs.Query("user")
	ambiguous := malformed(`keyfuncs: header "X-User-ID": malformed: given more than once`)

	is("u1").check(t, keyfuncs.FirstOf(header, value("u2")), request("X-User-ID", "u1"))
	is("u2").check(t, keyfuncs.FirstOf(header, value("u2")), request())
	is("u2").check(t, keyfuncs.FirstOf(value(""), header, value("u2")), request())
	is("u2").check(t, keyfuncs.FirstOf(keyfuncs.FirstOf(header, query), value("u2")), request())
	ambiguous.check(t, keyfuncs.FirstOf(header, value("u2")), request("X-User-ID", "u1", "X-User-ID", "x"))
	want{err: broken, text: broken.Error()}.check(t, keyfuncs.FirstOf(fails(broken), value("u2")), request())

	missing(`keyfuncs: header "X-User-ID": missing`).check(t, keyfuncs.FirstOf(header), request())
	missing(`keyfuncs: header "X-User-ID": missing; query parameter "user": missing; bearer token: missing; key function 3: missing`).
		check(t, keyfuncs.FirstOf(header, keyfuncs.FirstOf(query, keyfuncs.Bearer), value("")), request())

	// If all values are missing, the error is not ErrMalformed.
	_, err := keyfuncs.FirstOf(header, query)(request())
	assert.NotErrorIs(t, err, keyfuncs.ErrMalformed)
}

func BenchmarkJoin(b *testing.B) {
	key := keyfuncs.Join(keyfuncs.Header("X-User-ID"), keyfuncs.Header("X-Session-ID"))
	r := request("X-User-ID", "0190b0f6-7b0a-7d3e-9d61-3a1f0c2b4d5e", "X-Session-ID", "sess_01J8ZQ4M5N6P7R8S")
	b.ReportAllocs()
	for b.Loop() {
		if _, err := key(r); err != nil {
			b.Fatal(err)
		}
	}
}

func TestJoinAllocatesOnlyTheKey(t *testing.T) {
	key := keyfuncs.Join(keyfuncs.Header("X-User-ID"), keyfuncs.Header("X-Session-ID"))
	r := request("X-User-ID", "u1", "X-Session-ID", "s:1")
	assert.LessOrEqual(t, testing.AllocsPerRun(100, func() { _, _ = key(r) }), 1.0)
}

func TestSorted(t *testing.T) {
	broken := errors.New("broken")
	failure := want{err: broken, text: broken.Error()}
	empty := missing("keyfuncs: key function 2: missing")

	for name, tt := range map[string]struct {
		a, b          keyfuncs.Func
		first, second want
	}{
		"in order": {value("ann"), value("bob"), is("ann"), is("bob")},
		"reversed": {value("bob"), value("ann"), is("ann"), is("bob")},
		"equal":    {value("ann"), value("ann"), is("ann"), is("ann")},
		"a fails":  {fails(broken), value("ann"), failure, failure},
		"b fails":  {value("ann"), fails(broken), failure, failure},
		"b empty":  {value("ann"), value(""), empty, empty},
	} {
		t.Run(name, func(t *testing.T) {
			first, second := keyfuncs.Sorted(tt.a, tt.b)
			tt.first.check(t, first, request())
			tt.second.check(t, second, request())
		})
	}
}
