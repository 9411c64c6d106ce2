package fingerprint_test

import (
	"fmt"
	"io"
	"mime"
	"mime/multipart"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/request/fingerprint"
	"github.com/reqlock/reqlock/keyfuncs"
)

func request(name, value string) *http.Request {
	return &http.Request{URL: new(url.URL), RemoteAddr: "10.0.0.1:1", Header: http.Header{name: {value}}}
}

func sum(r *http.Request, body string) string {
	return fingerprint.Rules{}.Sum(r, []byte(body))
}

// Equal requests have the same parts for the handler's parser. Both bodies come
// from one template, in which @ stands for the boundary.
func FuzzMultipart(f *testing.F) {
	f.Add("--@\r\nA: b\r\n\r\none\r\n--@\r\n\r\ntwo\r\n--@--\r\n", "x", "y")
	f.Add("--@\r\n\r\none\r\n--x \r\n\r\ntwo\r\n--@--", "x", "y")
	f.Add("--@\r\n\r\n--x--\r\n--@--", "x", "y")

	f.Fuzz(func(t *testing.T, template, first, second string) {
		upload := func(boundary string) (string, []string) {
			body := strings.ReplaceAll(template, "@", boundary)
			contentType := mime.FormatMediaType("multipart/form-data", map[string]string{"boundary": boundary})
			return sum(request("Content-Type", contentType), body), parts(body, boundary)
		}

		sumA, partsA := upload(first)
		sumB, partsB := upload(second)
		if sumA == sumB && partsA != nil && partsB != nil {
			require.Equal(t, partsA, partsB)
		}
	})
}

// parts returns nil if the body is malformed.
func parts(body, boundary string) (list []string) {
	for reader := multipart.NewReader(strings.NewReader(body), boundary); ; {
		part, err := reader.NextRawPart()
		if err == io.EOF {
			return list
		} else if err != nil {
			return nil
		}
		content, err := io.ReadAll(part)
		if err != nil {
			return nil
		}
		list = append(list, fmt.Sprintf("%q %q", part.Header, content))
	}
}

// For any forwarding header from the client, the fingerprint includes the address that the proxy
// appends, but not its port.
func FuzzForwardingHeaders(f *testing.F) {
	f.Add("192.0.2.1:80, [2001:db8::1]:443")
	f.Add(`for="[::1]:1";host="`)
	clientIP := keyfuncs.RemoteIP(netip.MustParsePrefix("10.0.0.0/8"))

	f.Fuzz(func(t *testing.T, sent string) {
		for name, format := range map[string]string{"X-Forwarded-For": "%s, %s", "Forwarded": `%s, for="%s"`} {
			from := func(address string) string { return sum(request(name, fmt.Sprintf(format, sent, address)), "") }
			require.Equal(t, from("203.0.113.7:1"), from("203.0.113.7:2"))
			require.NotEqual(t, from("203.0.113.7:1"), from("203.0.113.8:1"))
		}

		key, err := clientIP(request("X-Forwarded-For", sent+", 203.0.113.7"))
		require.NoError(t, err)
		require.Equal(t, "203.0.113.7", key)
	})
}

// No other cookie can hide a session cookie from the comparison.
func FuzzCookies(f *testing.F) {
	f.Add("_ga=1; ", "; theme=dark")
	f.Add(`_ga="1; `, `; _fbp=2"`)
	f.Fuzz(func(t *testing.T, before, after string) {
		ann, bob := request("Cookie", before+"sid=ann"+after), request("Cookie", before+"sid=bob"+after)
		if sum(ann, "") == sum(bob, "") {
			require.Equal(t, ann.CookiesNamed("sid"), bob.CookiesNamed("sid"))
		}
	})
}
