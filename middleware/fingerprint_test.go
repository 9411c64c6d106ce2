package middleware_test

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

func fingerprint(t *testing.T, r *http.Request, body string) string {
	t.Helper()
	f, err := middleware.Fingerprint(r, []byte(body))
	require.NoError(t, err)
	require.NotEmpty(t, f)
	return f
}

func TestFingerprintComparesURLBodyAndCertificate(t *testing.T) {
	of := func(target, body string, changes ...sitetest.Change) string {
		r := httptest.NewRequest(http.MethodPost, target, nil)
		for _, change := range changes {
			change(r)
		}
		return fingerprint(t, r, body)
	}

	host := func(name string) sitetest.Change { return func(r *http.Request) { r.Host = name } }
	requestURI := func(uri string) sitetest.Change { return func(r *http.Request) { r.RequestURI = uri } }
	certificate := func(raw string) sitetest.Change {
		return func(r *http.Request) {
			r.TLS = &tls.ConnectionState{PeerCertificates: []*x509.Certificate{{Raw: []byte(raw)}, {Raw: []byte("CA")}}}
		}
	}

	for _, tt := range []struct {
		name, a, b string
		equal      bool
	}{
		{"the same", of("/path?q=1", "body"), of("/path?q=1", "body"), true},
		{"path", of("/path", ""), of("/other", ""), false},
		{"escaped path", of("/a%2Fb", ""), of("/a/b", ""), false},
		{"query", of("/path?q=1", ""), of("/path?q=2", ""), false},
		{"order of the query", of("/path?a=1&b=2", ""), of("/path?b=2&a=1", ""), false},
		{"path or query", of("/path?q", ""), of("/pathq", ""), false},
		{"body", of("/", "body"), of("/", "bodY"), false},
		{"longer body", of("/", "body"), of("/", "bodyy"), false},
		{"no body", of("/", "body"), of("/", ""), false},
		{"query or body", of("/path?ab", ""), of("/path?a", "b"), false},
		{"host", of("/", "", host("a.example")), of("/", "", host("b.example")), false},
		{"port", of("/", "", host("example:1")), of("/", "", host("example:2")), true},
		{"URL before a prefix was stripped", of("/path", "", requestURI("/a/path")), of("/path", "", requestURI("/b/path")), false},
		{"client certificate", of("/", "", certificate("a")), of("/", "", certificate("b")), false},
		{"no client certificate", of("/", "", certificate("a")), of("/", ""), false},
		{"the same certificate", of("/", "", certificate("a")), of("/", "", certificate("a")), true},
	} {
		assert.Equal(t, tt.equal, tt.a == tt.b, tt.name)
	}
}

func TestFingerprintIgnoresOnlyHeadersThatVaryBetweenAttempts(t *testing.T) {
	of := func(name string, lines ...string) string {
		r := post(nil)
		if lines != nil {
			r.Header[http.CanonicalHeaderKey(name)] = lines
		}
		return fingerprint(t, r, "")
	}

	for _, name := range []string{
		"Date", "User-Agent", "Content-Length", "Idempotency-Key",
		"Traceparent", "Tracestate", "B3", "X-B3-Traceid", "Uber-Trace-Id", "Sentry-Trace",
		"X-Datadog-Trace-Id", "X-Amzn-Trace-Id", "X-Cloud-Trace-Context", "Request-Id", "X-Request-Id",
		"X-Correlation-Id", "X-Amz-Cf-Id", "Cf-Ray", "X-Request-Start", "X-Queue-Start",
		"X-Envoy-Attempt-Count", "X-Stainless-Retry-Count", "X-Stainless-Runtime-Version", "Amz-Sdk-Request",
		"Connection", "Keep-Alive", "Proxy-Connection", "Te", "Via",
		"X-Varnish", "Newrelic", "Elastic-Apm-Traceparent", "Sw8", "X-Kong-Request-Id", "X-Gravitee-Request-Id",
		"X-Stripe-Client-Telemetry", "Acme-Trace-Id", "Acme-Correlation-Id",
	} {
		assert.Equal(t, of(name), of(name, "a"), name)
	}

	for _, name := range []string{
		"Accept", "Accept-Encoding", "Accept-Language", "Content-Type", "Origin", "Cookie", "Baggage", "X-Tenant",
		"Authorization", "X-Api-Key", "X-Consumer-Id", "Cf-Access-Jwt-Assertion", "X-Amzn-Oidc-Identity",
		"X-Appengine-User-Id", "X-Forwarded-Client-Cert",
	} {
		assert.NotEqual(t, of(name, "a=1"), of(name, "a=2"), name)
		assert.NotEqual(t, of(name, "a=1"), of(name), name)
	}

	assert.NotEqual(t, of("X-A", ""), of("X-A"), "an empty header")
	assert.NotEqual(t, of("X-A", "a", "b"), of("X-A", "ab"), "two lines, or one")
	assert.NotEqual(t, of("X-A", "a", "b"), of("X-A", "a, b"), "two lines, or a list")
	assert.NotEqual(t, of("X-A", "b", "X-C"), of("X-A", "b"), "a line that looks like a name")

	for _, tt := range []struct {
		header, a, b string
		equal        bool
	}{
		{"Cookie", "session=ann; _ga_AB12=GS1.1.4", "session=ann; _ga_AB12=GS1.1.6", true},
		{"Cookie", "session=ann", "_fbp=1; session=ann; _dd_s=2; _ga_AB12=3", true},
		{"Cookie", "_fbp=1; session=ann", "_fbp=1; session=bob", false},
		{"Cookie", "_gateway=ann", "_gateway=bob", false},
		{"Cookie", `s="x; _ga=ann"`, `s="x; _ga=bob"`, false},
		{"Cookie", "s=ann; s=bob", "s=bob; s=ann", false},
		{"Baggage", "user.id=ann", "sentry-trace_id=1,user.id=ann,sentry-sample_rand=2", true},
		{"Baggage", "sentry-trace_id=1,user.id=ann", "sentry-trace_id=1,user.id=bob", false},
		{"X-Forwarded-For", "1.1.1.1", "2.2.2.2", false},
		{"X-Forwarded-For", "192.0.2.7:50004, 10.0.0.1", "192.0.2.7:50006, 10.0.0.1", true},
		{"X-Forwarded-For", "192.0.2.7:50004", "192.0.2.8:50004", false},
		{"X-Forwarded-For", "2001:db8::1:4", "2001:db8::1:6", false},
		{"Forwarded", `for="[2001:db8::1]:4";proto=https`, `for="[2001:db8::1]:6";proto=https`, true},
		{"Forwarded", `host="192.0.2.7:80"`, `host="192.0.2.7:81"`, false},
		{"CloudFront-Viewer-Address", "2001:db8::1:4", "2001:db8::1:6", true},
	} {
		assert.Equal(t, tt.equal, of(tt.header, tt.a) == of(tt.header, tt.b), "%s: %q and %q", tt.header, tt.a, tt.b)
	}
}

func TestFingerprintIgnoresMultipartBoundary(t *testing.T) {
	of := func(boundary, content string) string {
		contentType, body := upload(boundary, content)
		r := post(nil)
		r.Header.Set("Content-Type", contentType)
		return fingerprint(t, r, body)
	}
	require.Equal(t, of("AAAA", "hello"), of("BBBB", "hello"))
	require.NotEqual(t, of("AAAA", "x--AAAA"), of("BBBB", "x--BBBB"))
	const padded = "x\r\n--AAAA \r\n\r\ny" // a delimiter in only one of the bodies
	require.NotEqual(t, of("AAAA", padded), of("BBBB", padded))
}

// retry sends a request with a fixed Idempotency-Key and pairs of header names and values.
func retry(h http.Handler, headers ...string) *httptest.ResponseRecorder {
	w, r := httptest.NewRecorder(), post(nil)
	r.Header.Set("Idempotency-Key", "k")
	for i := 0; i < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	h.ServeHTTP(w, r)
	return w
}

func TestReusedEventNamesComparedHeaders(t *testing.T) {
	var seen guardtest.Events
	h := wrap(newGuard(t, memlock.New(), withRecords(), middleware.WithObserver(seen.Observe)), numbered())
	retry(h)
	w := retry(h, "X-Hop", "secret", "X-Varnish", "4")
	require.NotContains(t, w.Body.String(), "X-Hop")
	require.EqualError(t, guardtest.Await[lock.Denied](t, &seen).Err, "compared headers: X-Hop, X-User-Id")
}

func TestWithCaller(t *testing.T) {
	for _, extra := range [][]middleware.Option{nil, {middleware.WithFingerprint(middleware.Fingerprint)}} {
		name := "ann"
		caller := middleware.WithCaller(func(*http.Request) (string, error) { return name, nil })
		h := wrap(newGuard(t, memlock.New(), append(extra, withRecords(), caller)...), numbered())

		require.Equal(t, "1", retry(h).Body.String())
		require.Equal(t, "1", retry(h, "Authorization", "Bearer new", "Cookie", "a=1", "X-Hop", "2").Body.String())
		for _, header := range []string{"Accept", "Accept-Encoding", "Accept-Language", "Content-Type", "Origin"} {
			require.Equal(t, http.StatusUnprocessableEntity, retry(h, header, "other").Code, header)
		}

		name = "bob"
		require.Equal(t, http.StatusUnprocessableEntity, retry(h).Code)

		name = ""
		require.Equal(t, http.StatusBadRequest, retry(h).Code)
	}
}

func TestWithIgnoredHeaders(t *testing.T) {
	h := wrap(newGuard(t, memlock.New(), withRecords(), middleware.WithIgnoredHeaders("x-hop"), middleware.WithIgnoredHeaders("X-Edge", "Origin")), numbered())
	retry(h)
	require.Equal(t, "1", retry(h, "X-Hop", "1", "X-Edge", "2", "X-Varnish", "3").Body.String())
	require.Equal(t, http.StatusUnprocessableEntity, retry(h, "X-Tenant", "b").Code)
	require.Equal(t, http.StatusUnprocessableEntity, retry(h, "Origin", "https://b.example").Code)
}

func TestKeyMethodAndOriginAlwaysDistinguishRequests(t *testing.T) {
	byUserAgent := middleware.WithFingerprint(func(r *http.Request, _ []byte) (string, error) { return r.UserAgent(), nil })
	work := func(change func(*http.Request)) string {
		var s scriptedSharer
		r := post(strings.NewReader("text"))
		change(r)
		serveShared(t, &s, r, byUserAgent)
		require.Len(t, s.works, 1)
		return s.works[0]
	}

	first := work(func(*http.Request) {})
	require.Equal(t, first, work(func(r *http.Request) { r.URL.Path = "/other" }), "only the fingerprint compares the path")
	require.NotEqual(t, first, work(func(r *http.Request) { r.Header.Set("X-User-ID", "v") }))
	require.NotEqual(t, first, work(sitetest.Set("User-Agent", "other")), "another fingerprint")
	require.NotEqual(t, first, work(sitetest.Method(http.MethodPut)))
	require.NotEqual(t, work(sitetest.Method(http.MethodGet)), work(sitetest.Method(http.MethodHead)))
	require.NotEqual(t, first, work(func(r *http.Request) { r.Header.Set("Origin", "https://a.example") }))
}

func TestFingerprintFunction(t *testing.T) {
	t.Run("gets the body", func(t *testing.T) {
		var s scriptedSharer
		var got, read string
		w := serveShared(t, &s, post(strings.NewReader(`{"user":"u"}`)), middleware.WithFingerprint(func(r *http.Request, body []byte) (string, error) {
			got = string(body)
			v, err := keyfuncs.JSON("user")(r)
			read = v
			return "", err
		}))

		require.Equal(t, http.StatusOK, w.Code)
		require.Equal(t, `{"user":"u"}`, w.Body.String())
		require.Equal(t, `{"user":"u"}`, got)
		require.Equal(t, "u", read)
	})

	tests := []struct {
		name   string
		err    error
		status int
	}{
		{"missing", &keyfuncs.Error{Source: "value", Name: "user", Err: keyfuncs.ErrMissing}, http.StatusBadRequest},
		{"failed", errors.New("database"), http.StatusInternalServerError},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			var s scriptedSharer
			w := serveShared(t, &s, post(nil), middleware.WithFingerprint(func(*http.Request, []byte) (string, error) { return "", tt.err }))
			require.Equal(t, tt.status, w.Code)
			require.Empty(t, s.works)
			require.NotContains(t, w.Body.String(), "database")
		})
	}
}

func TestOnlyAGuardForDoubleClicksIgnoresTheOrderOfMembers(t *testing.T) {
	records := func(opts ...replay.Option) middleware.Option {
		recorder, err := replay.For(memlock.New(), time.Minute, opts...)
		require.NoError(t, err)
		return middleware.WithReplay(recorder)
	}
	caller := middleware.WithCaller(user)

	for name, c := range map[string]struct {
		opts  []middleware.Option
		equal bool
	}{
		"caller":          {[]middleware.Option{caller, records()}, true},
		"no caller":       {nil, false},
		"cache":           {[]middleware.Option{caller, records(replay.WithUnkeyed(time.Minute))}, false},
		"signature":       {[]middleware.Option{caller, middleware.WithVerify(func(*http.Request, []byte) error { return nil })}, false},
		"own fingerprint": {[]middleware.Option{caller, middleware.WithFingerprint(middleware.Fingerprint)}, false},
	} {
		t.Run(name, func(t *testing.T) {
			var s scriptedSharer
			for _, body := range []string{`{"b":1,"a":2}`, `{"a":2,"b":1}`} {
				r := post(strings.NewReader(body))
				r.Header.Set("Content-Type", jsonType)
				serveShared(t, &s, r, c.opts...)
			}
			require.Len(t, s.works, 2)
			assert.Equal(t, c.equal, s.works[0] == s.works[1])
		})
	}
}
