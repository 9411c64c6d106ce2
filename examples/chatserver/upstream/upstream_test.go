package upstream

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
)

// A provider is a model behind a Relay, on the fake clock.
type provider struct {
	relay *Relay
	link  *bubble.Link
	calls atomic.Int32
}

// startProvider uses no TLS, so that the connection can count its pings. The model is silent for the duration in a request's body.
func startProvider(t *testing.T, http2 bool) *provider {
	p := &provider{relay: New(&url.URL{Scheme: "http", Host: "model"}, "")}
	protocols := new(http.Protocols)
	protocols.SetHTTP1(!http2)
	protocols.SetUnencryptedHTTP2(http2)

	_, p.link = bubble.Serve(t, &http.Server{Protocols: protocols, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		p.calls.Add(1)
		body, _ := io.ReadAll(r.Body)
		silence, _ := time.ParseDuration(string(body))
		time.Sleep(silence)
		_, _ = io.WriteString(w, "{}")
	})})

	transport := p.relay.client.Transport.(*http.Transport)
	transport.Proxy = nil
	transport.Protocols = protocols
	transport.DialContext = func(ctx context.Context, network, addr string) (net.Conn, error) {
		conn, err := p.link.Dial(ctx, network, addr)
		if err != nil {
			return nil, err
		}
		return &pingLimitedConn{Conn: conn}, nil
	}
	return p
}

func (p *provider) ask(silence time.Duration) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	p.relay.Complete(w, httptest.NewRequest(http.MethodPost, "/", nil), []byte(silence.String()))
	return w
}

// A pingLimitedConn closes at the fourth ping, as grpc-go's server does if it has sent no data meanwhile.
type pingLimitedConn struct {
	net.Conn
	pings int
}

func (c *pingLimitedConn) Write(data []byte) (int, error) {
	const pingHeader = "\x00\x00\x08\x06\x00\x00\x00\x00\x00"
	c.pings += bytes.Count(data, []byte(pingHeader))
	if c.pings > 3 {
		_ = c.Close()
	}
	return c.Conn.Write(data)
}

func TestRelayReplacesADeadConnectionAndRepeatsNoCall(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		p := startProvider(t, true)
		require.Equal(t, http.StatusOK, p.ask(0).Code)

		p.link.HoldReplies()
		start := time.Now()
		lost := p.ask(0)
		assert.Equal(t, time.Minute, time.Since(start))
		assert.Equal(t, http.StatusBadGateway, lost.Code)
		assert.Equal(t, "false", lost.Header().Get("X-Should-Retry"))

		p.link.Resume()
		assert.Equal(t, http.StatusOK, p.ask(0).Code)
		assert.EqualValues(t, 3, p.calls.Load())
	})
}

func TestRelayWaitsForASilentModel(t *testing.T) {
	for name, http2 := range map[string]bool{"HTTP/1.1": false, "HTTP/2": true} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				// The pings of an idle connection count too.
				for idle := time.Duration(0); idle < 2*time.Minute; idle += 7 * time.Second {
					p := startProvider(t, http2)
					require.Equal(t, http.StatusOK, p.ask(0).Code)

					time.Sleep(idle)
					assert.Equal(t, http.StatusOK, p.ask(2*time.Minute).Code, "after %v without a call", idle)
					assert.EqualValues(t, 2, p.calls.Load())
				}
			})
		})
	}
}
