// Package upstream relays the chat server's requests to an OpenAI-compatible API.
package upstream

import (
	"bytes"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
)

const (
	dialTimeout = 5 * time.Second
	// A response that is not streamed begins only when the answer is complete.
	// OpenAI's SDKs wait this long.
	headerTimeout = 10 * time.Minute
	maxResponse   = 16 << 20 // size limit for a response that is not streamed
)

// A Relay forwards requests to one API. It never repeats a request whose response
// was lost, because the provider may already have charged for it.
type Relay struct {
	base   *url.URL
	apiKey string
	client *http.Client
}

// New returns a Relay that appends /chat/completions or /models to base.
// If apiKey is not empty, the Relay sends it as a bearer token.
func New(base *url.URL, apiKey string) *Relay {
	t := http.DefaultTransport.(*http.Transport).Clone()
	t.DialContext = (&net.Dialer{Timeout: dialTimeout}).DialContext
	t.TLSHandshakeTimeout = dialTimeout
	t.ResponseHeaderTimeout = headerTimeout
	t.MaxIdleConnsPerHost = t.MaxIdleConns
	t.DisableCompression = true // Compression would delay the tokens of a stream.

	// Pings close a dead HTTP/2 connection after a minute. Otherwise all later calls would use it, and fail too.
	// Some servers close a connection at the fourth ping since they last sent data. The pings are therefore
	// rare, and an idle connection closes before its first, so that a model can be silent for two minutes.
	t.HTTP2 = &http.HTTP2Config{SendPingTimeout: 45 * time.Second, PingTimeout: 15 * time.Second}
	t.IdleConnTimeout = 40 * time.Second

	return &Relay{base: base, apiKey: apiKey, client: &http.Client{
		Transport: t,
		// The API key is only for this host.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}
}

// Validate accepts every request, because the upstream validates it.
func (*Relay) Validate([]byte) *chatapi.Error { return nil }

// Complete forwards the chat request in body. Cancelling r's context cancels the
// upstream request.
func (rl *Relay) Complete(w http.ResponseWriter, r *http.Request, body []byte) {
	resp, err := rl.sendChat(r, body)
	if err != nil {
		writeNetworkError(w, r, err)
		return
	}
	rl.relayResponse(w, r, resp)
}

// Models forwards a request for the list of models.
func (rl *Relay) Models(w http.ResponseWriter, r *http.Request) {
	resp, err := rl.send(r, "models", nil)
	if err != nil {
		writeNetworkError(w, r, err)
		return
	}
	rl.relayResponse(w, r, resp)
}

func (rl *Relay) relayResponse(w http.ResponseWriter, r *http.Request, resp *http.Response) {
	defer resp.Body.Close()
	copyHeaders(w.Header(), resp.Header)
	if resp.StatusCode < 300 && chatapi.IsStream(resp.Header) {
		relayStream(w, r, resp.Body)
		return
	}

	// Read everything first, so that a truncated response gets an error status.
	answer, err := io.ReadAll(http.MaxBytesReader(nil, resp.Body, maxResponse))
	switch {
	case err != nil:
		writeNetworkError(w, r, err)
	case resp.StatusCode == http.StatusUnauthorized:
		rl.writeUnauthorized(w)
	case resp.StatusCode >= 300:
		relayError(w, resp, answer)
	default:
		chatapi.WriteBody(w, resp.StatusCode, answer)
	}
}

// send calls the upstream without the client's credentials and cookies.
func (rl *Relay) send(r *http.Request, path string, body []byte) (*http.Response, error) {
	out, err := http.NewRequestWithContext(r.Context(), r.Method, rl.base.JoinPath(path).String(), bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	for _, name := range []string{"Accept", chatapi.UserHeader, chatapi.SessionHeader} {
		for _, value := range r.Header.Values(name) {
			out.Header.Add(name, value)
		}
	}
	if len(body) > 0 {
		out.Header.Set("Content-Type", "application/json")
	}
	if rl.apiKey != "" {
		out.Header.Set("Authorization", "Bearer "+rl.apiKey)
	}
	return rl.client.Do(out)
}

// copyHeaders copies the response headers that OpenAI's SDKs read.
func copyHeaders(to, from http.Header) {
	for name, values := range from {
		if !isReadBySDKs(name) {
			continue
		}
		if _, ours := to[name]; !ours { // The guard's rate limit headers take precedence.
			to[name] = slices.Clone(values)
		}
	}
}

func isReadBySDKs(header string) bool {
	switch header {
	case "Content-Type", "Retry-After", "Retry-After-Ms", "X-Should-Retry", "X-Request-Id":
		return true
	}
	return strings.HasPrefix(header, "X-Ratelimit-") || strings.HasPrefix(header, "Openai-")
}
