package idemkey

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParseKey(t *testing.T) {
	x255, x256 := strings.Repeat("x", 255), strings.Repeat("x", 256)
	const (
		empty     = "the Idempotency-Key is empty"
		tooLong   = "the Idempotency-Key has 256 characters: at most 255 are allowed"
		several   = "there is more than one Idempotency-Key"
		unclosed  = "the Idempotency-Key has no closing quote"
		trailing  = "the Idempotency-Key has invalid text after its closing quote"
		backslash = "the Idempotency-Key has a backslash that is not before a quote or a backslash"
		invisible = "the Idempotency-Key has a character that is not visible ASCII; a space is allowed in quotes"
	)
	tests := []struct {
		name  string
		lines []string
		key   string
		err   string
	}{
		{"none", nil, "", ""},
		{"no lines", []string{}, "", ""},
		{"bare", []string{"8e03978e-40d5-43dd-bc93-6894a57f9324"}, "8e03978e-40d5-43dd-bc93-6894a57f9324", ""},
		{"quoted", []string{`"8e03978e-40d5-43dd-bc93-6894a57f9324"`}, "8e03978e-40d5-43dd-bc93-6894a57f9324", ""},
		{"one character", []string{"!"}, "!", ""},
		{"all unquoted characters", []string{visible}, visible, ""},
		{"bare with a quote and a backslash", []string{`a"b\c`}, `a"b\c`, ""},
		{"bare with a comma", []string{"a,b;c=1"}, "a,b;c=1", ""},
		{"all quoted characters", []string{quote(" " + visible)}, " " + visible, ""},
		{"a space", []string{`" "`}, " ", ""},
		{"a quote", []string{`"\""`}, `"`, ""},
		{"a backslash", []string{`"\\"`}, `\`, ""},
		{"backslash, quote", []string{`"\\\""`}, `\"`, ""},
		{"255 bare", []string{x255}, x255, ""},
		{"255 quoted", []string{quote(x255)}, x255, ""},
		{"255 escaped", []string{quote(strings.Repeat(`"`, 255))}, strings.Repeat(`"`, 255), ""},
		{"spaces around bare", []string{"  a "}, "a", ""},
		{"spaces around quoted", []string{`  " a" `}, " a", ""},

		{"256 bare", []string{x256}, "", tooLong},
		{"256 quoted", []string{quote(x256)}, "", tooLong},
		{"256 escaped", []string{quote(strings.Repeat(`\`, 256))}, "", tooLong},
		{"empty", []string{""}, "", empty},
		{"only spaces", []string{"   "}, "", empty},
		{"only a tab", []string{"\t"}, "", invisible},
		{"empty in quotes", []string{`""`}, "", empty},
		{"twice", []string{"a", "a"}, "", several},
		{"one of two is empty", []string{"a", ""}, "", several},
		{"two", []string{`"a"`, `"b"`}, "", several},
		{"a list", []string{`"a", "b"`}, "", trailing},
		{"a quote alone", []string{`"`}, "", unclosed},
		{"not closed", []string{`"a`}, "", unclosed},
		{"closed by an escaped quote", []string{`"a\"`}, "", unclosed},
		{"ends in a backslash", []string{`"a\`}, "", backslash},
		{"another escape", []string{`"a\n"`}, "", backslash},
		{"text after the quote", []string{`"a"b`}, "", trailing},
		{"a parameter", []string{`"a";v=1`}, "a", ""},
		{"parameters of every type", []string{`"a";b; c=-1.5;d="x;\"";e=t/1;f=:YQ==:;g=?0;h=@1;i=%"%c3%a9"`}, "a", ""},
		{"an empty parameter", []string{`"a";`}, "", trailing},
		{"a list with parameters", []string{`"a";v=1, "b"`}, "", trailing},
		{"two strings", []string{`"a""b"`}, "", trailing},
		{"a space, bare", []string{"a b"}, "", invisible},
		{"a space inside and around", []string{" a b "}, "", invisible},
		{"tab, bare", []string{"a\tb"}, "", invisible},
		{"tab, quoted", []string{"\"a\tb\""}, "", invisible},
		{"NUL, bare", []string{"\x00"}, "", invisible},
		{"NUL, quoted", []string{"\"\x00\""}, "", invisible},
		{"line feed", []string{"\"a\nb\""}, "", invisible},
		{"DEL, bare", []string{"a\x7f"}, "", invisible},
		{"DEL, quoted", []string{"\"a\x7f\""}, "", invisible},
		{"not ASCII, bare", []string{"clé"}, "", invisible},
		{"not ASCII, quoted", []string{`"clé"`}, "", invisible},
		{"Latin-1", []string{"cl\xe9"}, "", invisible},
		{"C1 control", []string{"\"\x85\""}, "", invisible},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			key, err := Parse(tt.lines)
			if tt.err != "" {
				require.EqualError(t, err, tt.err)
			} else {
				require.NoError(t, err)
			}
			require.Equal(t, tt.key, key)
		})
	}
}

// visible contains all visible ASCII characters.
var visible = func() string {
	var b strings.Builder
	for c := byte('!'); c <= '~'; c++ {
		b.WriteByte(c)
	}
	return b.String()
}()

// quote serializes a String as in RFC 8941, section 4.1.6.
func quote(key string) string {
	return `"` + strings.NewReplacer(`"`, `\"`, `\`, `\\`).Replace(key) + `"`
}

// An accepted Idempotency-Key is ASCII, and has the same value when it is quoted. An error is short
// and printable, because the client receives it.
func FuzzParseKey(f *testing.F) {
	for _, line := range []string{"", "bare", `"quoted"`, `"\"\\"`, `"\a"`, `"a";v=1`, `"`, "é", "a\x00b", strings.Repeat("x", 256)} {
		f.Add(line)
	}

	f.Fuzz(func(t *testing.T, line string) {
		key, err := Parse([]string{line})
		if err != nil {
			require.Empty(t, key)
			for _, c := range []byte(err.Error()) {
				require.True(t, c >= ' ' && c <= '~')
			}
			require.Less(t, len(err.Error()), 128)
			return
		}
		require.True(t, len(key) >= 1 && len(key) <= maxKey)
		require.Empty(t, strings.Trim(key, " "+visible))

		again, err := Parse([]string{quote(key)})
		require.NoError(t, err)
		require.Equal(t, key, again)
		if line = strings.Trim(line, " "); line[0] != '"' {
			require.Equal(t, line, key)
		}

		_, err = Parse([]string{line, line})
		require.Error(t, err)
	})
}
