package resume

import (
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// An accepted ID is safe inside a Redis key and an event, and survives a round trip.
func FuzzEventID(f *testing.F) {
	for _, text := range []string{"", "ABCDEFGHIJKLMNOP:7", "ABCDEFGHIJKLMNOP:error", "ABCDEFGHIJKLMNOP:-1", "ABCDEFG}\nJKLMNOP:1"} {
		f.Add(text)
	}

	syntax := regexp.MustCompile(`^[A-Z2-7]{16}:([0-9]+|error)$`)
	f.Fuzz(func(t *testing.T, text string) {
		id, ok := parseID(text)
		if !ok {
			return
		}
		require.Regexp(t, syntax, text)

		again, ok := parseID(strings.Fields(string(id.appendField(nil)))[1])
		require.True(t, ok)
		require.Equal(t, id, again)
	})
}
