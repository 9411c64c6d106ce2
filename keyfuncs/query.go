package keyfuncs

import (
	"net/http"
	"net/url"
	"strings"
)

// Query returns a Func that reads a query parameter. A parameter with several different values
// is ErrMalformed. Query panics if the name is empty.
//
// Like [url.URL.Query], the Func skips other parameters that have an unescaped semicolon or an
// invalid percent escape. If another parser could read a different value for name from such a
// parameter, as in "order=7&a=b;order=8", the result is ErrMalformed.
func Query(name string) Func {
	mustName("Query", name)
	const source = "query parameter"
	return func(r *http.Request) (string, error) {
		if r.URL == nil || r.URL.RawQuery == "" {
			return "", missing(source, name)
		}

		query, err := url.ParseQuery(r.URL.RawQuery)
		if err != nil {
			if pair, found := ambiguousPair(r.URL.RawQuery, name, query[name]); found {
				return "", malformed(source, name, whySkipped(pair))
			}
		}
		return singleValue(source, name, query[name])
	}
}

// ambiguousPair returns a pair of rawQuery from which another parser could read a different value
// for name. values are the values that net/url has read. Some parsers treat a semicolon as text,
// and others treat it as a separator.
func ambiguousPair(rawQuery, name string, values []string) (pair string, found bool) {
	for pair := range strings.SplitSeq(rawQuery, "&") {
		if len(values) > 0 && isDecodable(pair) {
			continue // net/url has read this pair, so singleValue compares it.
		}

		if contradicts(pair, name, values) {
			return pair, true
		}
		for part := range strings.SplitSeq(pair, ";") {
			if contradicts(part, name, values) {
				return pair, true
			}
		}
	}
	return "", false
}

func isDecodable(pair string) bool {
	_, err := url.ParseQuery(pair)
	return err == nil
}

// contradicts reports whether pair can give name a value other than the first of values.
func contradicts(pair, name string, values []string) bool {
	rawName, rawValue, _ := strings.Cut(pair, "=")
	if !canDecodeTo(rawName, name) {
		return false
	}

	value, err := url.QueryUnescape(rawValue)
	return err != nil || len(values) == 0 || value != values[0]
}

// canDecodeTo reports whether a parser could decode rawName to name. Lenient parsers keep an
// invalid escape as text, and some also decode escapes such as "%u0041".
func canDecodeTo(rawName, name string) bool {
	decoded, err := url.QueryUnescape(rawName)
	if err != nil {
		return strings.Contains(name, "%") || strings.Contains(strings.ToLower(rawName), "%u")
	}
	return decoded == name
}

// whySkipped explains why net/url has not read pair. The text does not quote the client's data.
func whySkipped(pair string) string {
	if strings.Contains(pair, ";") {
		return `a ";" in the query makes the value ambiguous; encode it as %3B`
	}
	if !isDecodable(pair) {
		return `a "%" in the query starts no valid escape; encode it as %25`
	}
	return "the query has too many parameters"
}
