package sse_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/modelapi/sse"
)

// parse returns the non-empty data of the events, reading size bytes at once.
func parse(stream string, size int) (events []string) {
	var parser sse.Parser
	var data []byte
	for piece := range slices.Chunk([]byte(stream), size) {
		for len(piece) > 0 {
			token := parser.Next(piece)
			piece, data = piece[token.Len:], append(data, token.Data...)
			if token.Kind == sse.End && len(data) > 0 {
				events, data = append(events, string(data)), nil
			}
		}
	}
	return events
}

// reference is the standard's algorithm for a stream that is entirely in memory.
func reference(stream string) (events []string) {
	stream = strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(strings.TrimPrefix(stream, "\ufeff"))
	var lines []string
	for line := range strings.Lines(stream) {
		if name, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), ":"); name == "data" {
			lines = append(lines, strings.TrimPrefix(value, " "))
		} else if line == "\n" {
			if data := strings.Join(lines, "\n"); data != "" {
				events = append(events, data)
			}
			lines = nil
		}
	}
	return events
}

func FuzzParser(f *testing.F) {
	for _, stream := range []string{
		"data: a\n\ndata:b\n\ndata:  c: d\n\ndata: unfinished\n",
		": ping\nevent: e\ndata: a\n: comment\ndata\ndata: b\ndatabase: c\ndat: d\n\n\n",
		"\ufeffdata: a\n\n\ufeffdata: b\n\n",
		"\ufeff\ufeffdata: a\n\n",
		"data: " + strings.Repeat("x", 5000) + "\n\n",
	} {
		for _, lineEnd := range []string{"\n", "\r\n", "\r"} {
			f.Add(strings.ReplaceAll(stream, "\n", lineEnd))
		}
	}
	f.Add("data: a\r\n\ndata: b\rdata: c\n\n") // mixed line endings
	f.Fuzz(func(t *testing.T, stream string) {
		for _, size := range []int{1, 2, 7, len(stream) + 1} {
			require.Equal(t, reference(stream), parse(stream, size), "pieces of %d bytes", size)
		}
	})
}
