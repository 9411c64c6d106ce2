package fingerprint_test

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"math/rand/v2"
	"mime/multipart"
	"net/http"
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/request/fingerprint"
)

// A generator builds a random request. Two generators with one seed build the same request, except
// for the compared value that each of them changes.
type generator struct {
	t      *testing.T
	rules  fingerprint.Rules
	random *rand.Rand
	change int      // the index in values of the value to change, or -1
	values []string // the descriptions of the compared values so far
}

// value returns the next compared value. The values are often equal to each other, so that a
// fingerprint must also depend on their positions.
func (g *generator) value(description string) string {
	n := g.random.IntN(3)
	if len(g.values) == g.change {
		n++
	}
	g.values = append(g.values, description)
	return fmt.Sprint(n)
}

func (g *generator) few() int { return 1 + g.random.IntN(3) }

func (g *generator) fingerprint() string {
	r := &http.Request{Host: "host" + g.value("host") + ":8080", URL: new(url.URL), Header: make(http.Header)}
	r.RequestURI = "/" + g.value("URL before a rewrite")
	for range g.few() {
		r.URL.Path += "/" + g.value("path segment")
		r.URL.RawQuery += "&q=" + g.value("query parameter")
	}
	g.addHeaders(r, "Accept", "Accept-Charset", "Accept-Encoding", "Accept-Language", "Content-Encoding", "Content-Language", "Origin")
	if !g.rules.ByCaller {
		g.addCredentials(r)
	}

	contentType, body := g.body()
	r.Header.Set("Content-Type", contentType+"; version="+g.value("parameter of Content-Type"))
	return g.rules.Sum(r, body)
}

// addHeaders adds up to two lines of each header.
func (g *generator) addHeaders(r *http.Request, names ...string) {
	for _, name := range names {
		for range g.random.IntN(3) {
			r.Header.Add(name, g.value(name))
		}
	}
}

// addCredentials adds values that can identify a user, between values that are ignored.
func (g *generator) addCredentials(r *http.Request) {
	r.TLS = &tls.ConnectionState{PeerCertificates: []*x509.Certificate{{Raw: []byte(g.value("certificate"))}}}
	r.Header.Set("X-Flag-"+g.value("header name"), "on")
	g.addHeaders(r, "Authorization", "X-Tenant")
	for range g.few() {
		r.Header.Add("Cookie", fmt.Sprintf("a=%s; _ga=1; b%s=1", g.value("cookie value"), g.value("cookie name")))
		r.Header.Add("Baggage", fmt.Sprintf("a=%s,sentry-release=1,b=%s", g.value("baggage"), g.value("baggage")))
		if !g.rules.Keyed {
			r.Header.Add("X-Forwarded-For", fmt.Sprintf("192.0.2.%s:80, [2001:db8::%s]:80", g.value("IPv4 address"), g.value("IPv6 address")))
		}
	}
}

func (g *generator) body() (contentType string, body []byte) {
	var buffer bytes.Buffer
	if g.random.IntN(2) == 0 {
		g.writeContent(&buffer, "body")
		return "text/plain", buffer.Bytes()
	}

	form := multipart.NewWriter(&buffer)
	require.NoError(g.t, form.SetBoundary("boundary"))
	for range g.few() {
		part, err := form.CreateFormFile(g.value("field name"), g.value("file name"))
		require.NoError(g.t, err)
		g.writeContent(part, "form part")
	}
	require.NoError(g.t, form.Close())
	return form.FormDataContentType(), buffer.Bytes()
}

func (g *generator) writeContent(w io.Writer, description string) {
	padding := bytes.Repeat([]byte{' '}, 1<<g.random.IntN(14))
	_, err := fmt.Fprintf(w, "%s%s%s", g.value("start of "+description), padding, g.value("end of "+description))
	require.NoError(g.t, err)
}

func TestEachComparedPartChangesTheFingerprint(t *testing.T) {
	for name, rules := range map[string]fingerprint.Rules{
		"default":             {},
		"keyed":               {Keyed: true},
		"by caller":           {ByCaller: true},
		"keyed and by caller": {Keyed: true, ByCaller: true},
		"legacy":              {Legacy: true},
		"keyed legacy":        {Keyed: true, Legacy: true},
	} {
		t.Run(name, func(t *testing.T) {
			for seed := range uint64(12) {
				newGenerator := func(change int) *generator {
					return &generator{t: t, rules: rules, random: rand.New(rand.NewPCG(seed, 0)), change: change}
				}
				original := newGenerator(-1)
				sum := original.fingerprint()
				require.Equal(t, sum, newGenerator(-1).fingerprint(), "seed %d, no change", seed)
				for i, description := range original.values {
					require.NotEqual(t, sum, newGenerator(i).fingerprint(), "seed %d, value %d: %s", seed, i, description)
				}
			}
		})
	}
}
