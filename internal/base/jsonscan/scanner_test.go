package jsonscan_test

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base/jsonscan"
)

type trace struct {
	values    []string
	documents int
	err       error
}

func (tr *trace) Visit(v *jsonscan.Value) {
	tr.values = append(tr.values, fmt.Sprintf("%.40s %q len=%d %d:%d", v.Path, v.Text, v.Len, v.Start, v.End))
	if v.Depth == 0 {
		tr.documents++
	}
}

func scan(input string, pieceSize int) (tr trace) {
	var s jsonscan.Scanner
	for piece := range slices.Chunk([]byte(input), pieceSize) {
		s.Scan(piece, &tr)
	}
	tr.err = s.End()
	return tr
}

func TestValues(t *testing.T) {
	require.Equal(t, trace{documents: 1, values: []string{
		`.a.# "-1e3" len=4 6:10`,
		`.a.# "é\n" len=3 11:21`,
		`.a "" len=2 5:22`,
		`.b?? "" len=0 29:33`,
		` "" len=2 0:34`,
	}}, scan(`{"a":[-1e3,"\u00e9\n"],"b.#":null}`, 100))
}

func TestTruncatedValuesAreReported(t *testing.T) {
	require.Equal(t, trace{documents: 1, err: jsonscan.ErrTruncated, values: []string{
		`.a "xy" len=2 5:8`,
		` "" len=1 0:8`,
	}}, scan(`{"a":"xy`, 100))
}

func TestDepthIsLimited(t *testing.T) {
	require.ErrorIs(t, scan(strings.Repeat("[", jsonscan.MaxDepth+1), 100).err, jsonscan.ErrSyntax)
}

func TestScannerAgreesWithEncodingJSONOnDamagedDocuments(t *testing.T) {
	const document = `{"a":[1,-2.5e3,{"b":null}],"Name" : "x\n\u00e9","c":{"d":[[],{}],"e":true}}`
	random := rand.New(rand.NewPCG(1, 2))

	for range 5000 {
		input := damage(random, document)
		tr := scan(input, 1+random.IntN(len(input)))
		accepted := tr.err == nil && tr.documents == 1
		require.Equal(t, json.Valid([]byte(input)), accepted, input)
	}
}

// damage replaces up to two bytes of document with a random token, or deletes them.
func damage(random *rand.Rand, document string) string {
	tokens := []string{"", " ", "{", "}", "[", "]", ",", ":", `"`, `\`, `"k"`, `"k":0`, "0", "-", ".", "e", "null"}
	start := random.IntN(len(document))
	end := min(start+random.IntN(3), len(document))
	return document[:start] + tokens[random.IntN(len(tokens))] + document[end:]
}

// The scanner accepts the same documents as encoding/json, however the input is split.
func FuzzScanner(f *testing.F) {
	for _, input := range []string{
		` {"a" : [true,false,null,{},[]], "":"\ud83d\ude00\/"} `, `[0,-0.5,1E+2,10e-01]`, `7`, `{}{}`,
		``, `[01]`, `[1.]`, `[-]`, `[1e]`, `[+1]`, `[1,]`, `[,]`, `{"a":}`, `{"a":1,}`, `{"a"}`, `{1:1}`, `[}`, `]`,
		`"\x"`, `"\u12g4"`, "\"\n\"", `nul`, `[trux]`, `"` + strings.Repeat("x", 200) + `"`,
	} {
		f.Add(input)
	}

	f.Fuzz(func(t *testing.T, input string) {
		whole := scan(input, len(input)+1)
		require.Equal(t, json.Valid([]byte(input)), whole.err == nil && whole.documents == 1)
		require.Equal(t, whole, scan(input, 1))
		require.Equal(t, whole, scan(input, 5))
	})
}
