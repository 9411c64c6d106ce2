package fingerprint_test

import (
	"encoding/json"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/request/fingerprint"
)

var anyOrder = fingerprint.Rules{AnyOrder: true}

func sumJSON(rules fingerprint.Rules, body string) string {
	return rules.Sum(request("Content-Type", "application/json"), []byte(body))
}

func TestReorderedJSONHasTheFingerprintOfItsSortedForm(t *testing.T) {
	photo := `"` + strings.Repeat("x", 2<<20) + `"`
	for body, sorted := range map[string]string{
		`{"b":1,"a":2}`: `{"a":2,"b":1}`,
		`{"a":2,"b":1}`: `{"a":2,"b":1}`,
		`[{"b":{"y":1.10,"x":[2,1]},"a":"\/"},{}]`:   `[{"a":"\/","b":{"x":[2,1],"y":1.10}},{}]`,
		"{\n  \"long\" : 1,\n  \"a\" : [ ]\n}\n":     "{\n  \"a\" : [ ],\n  \"long\" : 1\n}\n",
		`{"sum":1,"a":0,"\u0053um":2,"sum":3} later`: `{"a":0,"sum":1,"\u0053um":2,"sum":3} later`,
		`{"text":"hi","photo":` + photo + `}`:        `{"photo":` + photo + `,"text":"hi"}`,
	} {
		assert.Equal(t, sumJSON(fingerprint.Rules{}, sorted), sumJSON(anyOrder, body), "%.50s", body)
	}
}

func TestOtherBodiesKeepTheirFingerprint(t *testing.T) {
	const unsorted = `{"b":1,"a":2}`
	for _, body := range []string{
		"", `{"b":1,"a":`, `{"b":1,"a":2]`, "{\"b\":\"\xe9\",\"a\":2}",
		`{"b":[` + strings.Repeat("0,", 100_000) + `0],"a":2}`,
		`{"` + strings.Repeat("b", 100_000) + `":1,"a":2}`,
	} {
		assert.Equal(t, sumJSON(fingerprint.Rules{}, body), sumJSON(anyOrder, body), "%.50s", body)
	}

	assert.Equal(t, sumJSON(fingerprint.Rules{Keyed: true}, unsorted), sumJSON(fingerprint.Rules{Keyed: true, AnyOrder: true}, unsorted))

	page := request("Content-Type", "application/json")
	page.Header.Set("User-Agent", "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0")
	assert.Equal(t, sum(page, unsorted), anyOrder.Sum(page, []byte(unsorted)))

	upload := request("Content-Type", "application/octet-stream")
	assert.Equal(t, sum(upload, unsorted), anyOrder.Sum(upload, []byte(unsorted)))
}

func TestSortingNeedsBoundedMemory(t *testing.T) {
	for name, body := range map[string]string{
		"deep":    strings.Repeat(`{"b":0,"a":`, 9000) + "0" + strings.Repeat("}", 9000),
		"members": "{" + strings.Repeat(`"":0,`, 2<<20) + `"":0}`,
		"objects": "[" + strings.Repeat("{},", 2<<20) + "{}]",
		"name":    `{"` + strings.Repeat("x", 16<<20) + `":0}`,
	} {
		r, data := request("Content-Type", "application/json"), []byte(body)

		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		anyOrder.Sum(r, data)
		runtime.ReadMemStats(&after)
		assert.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(8<<20), name)
	}
}

// Two members can change places, but only if the handler's parser reads the same values.
func FuzzMemberOrder(f *testing.F) {
	f.Add(`"b":{"y":1,"x":2}`, `"a":[{}]`)
	f.Add(`"sum":1`, `"\u0053um":2`)
	f.Add(`"sum":1`, `"ſum":2`)
	f.Add(`"a":1} {"b":1`, `"c":1`)

	f.Fuzz(func(t *testing.T, first, second string) {
		a, b := "{"+first+","+second+"}", "{"+second+","+first+"}"
		body := []byte(a)
		equal := anyOrder.Sum(request("Content-Type", "application/json"), body) == sumJSON(anyOrder, b)
		require.Equal(t, a, string(body), "the handler's bytes")
		if equal {
			require.Equal(t, bound(a), bound(b))
		}
	})
}

func bound(body string) string {
	var members map[string]any
	var fields struct{ Sum any }
	for _, target := range []any{&members, &fields} {
		if err := json.NewDecoder(strings.NewReader(body)).Decode(target); err != nil {
			return "invalid"
		}
	}
	return fmt.Sprint(members, fields)
}
