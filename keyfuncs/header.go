package keyfuncs

import (
	"errors"
	"net/http"
	"net/url"
	"strings"
)

// Header returns a Func that reads a request header. The name is case-insensitive. Several
// lines with different values are ErrMalformed. Header panics if the name is empty.
//
// A client can send any header. To identify a user, use a header that your gateway sets and
// removes from incoming requests.
//
// The values of Authorization, Proxy-Authorization and Cookie are hashed, because they are
// secrets. If another header contains a secret, wrap the Func in [Hash]. Header("Host") returns
// [Host], because net/http does not keep that header in r.Header.
func Header(name string) Func {
	mustName("Header", name)
	canonical := http.CanonicalHeaderKey(name)
	f := func(r *http.Request) (string, error) {
		return one("header", name, r.Header[canonical])
	}
	switch canonical {
	case "Host":
		return Host
	case "Authorization", "Proxy-Authorization", "Cookie":
		return Hash(f)
	}
	return f
}

// Host returns the request's host name in lower case, without the port and without a trailing
// dot, so that all spellings of one host give the same key. Use it to separate tenants. The
// service must reject unknown hosts, because a client can send any name.
func Host(r *http.Request) (string, error) {
	u := url.URL{Host: r.Host}
	host := strings.ToLower(strings.TrimSuffix(u.Hostname(), "."))
	if host == "" {
		return "", missing("header", "Host")
	}
	return host, nil
}

// Bearer returns the [Hash] of the token in "Authorization: Bearer …". The scheme is
// case-insensitive. An absent header, an empty token and another scheme are ErrMissing. Several
// different Authorization lines, and a token that contains a space, are ErrMalformed.
//
// Bearer does not verify the token. Authenticate the request first, or the client can choose
// its key freely.
func Bearer(r *http.Request) (string, error) { return hashedBearer(r) }

var hashedBearer = Hash(func(r *http.Request) (string, error) {
	const source = "bearer token"
	value, err := one("header", "Authorization", r.Header["Authorization"])
	if err != nil {
		if errors.Is(err, ErrMissing) {
			return "", missing(source, "")
		}
		return "", err
	}
	scheme, token := value, ""
	if i := strings.IndexAny(value, " \t"); i >= 0 {
		scheme, token = value[:i], strings.Trim(value[i:], " \t")
	}
	if !strings.EqualFold(scheme, "Bearer") || token == "" {
		return "", missing(source, "")
	}
	if strings.ContainsAny(token, " \t") {
		return "", malformed(source, "", "holds a space")
	}
	return token, nil
})

// Cookie returns a Func that reads a cookie. The value is hashed with [Hash], because cookies
// are often secrets. Several cookies with this name and different values are ErrMalformed; a
// sibling domain can set such a cookie. Cookie panics if the name is empty.
func Cookie(name string) Func {
	mustName("Cookie", name)
	return Hash(func(r *http.Request) (string, error) {
		var values []string
		for _, c := range r.CookiesNamed(name) {
			values = append(values, c.Value)
		}
		return one("cookie", name, values)
	})
}
