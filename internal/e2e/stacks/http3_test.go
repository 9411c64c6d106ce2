package stacks_test

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quic-go/quic-go/http3"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

func TestHTTP3BodiesOfUnknownLength(t *testing.T) {
	var runs atomic.Int32
	guard := httplock.New(memlock.New(), keyfuncs.Path, middleware.WithReplay(replay.New(nil, time.Minute)))
	guarded := guard(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, runs.Add(1)) }))

	certificates := httptest.NewTLSServer(nil)
	defer certificates.Close()
	conn, err := net.ListenPacket("udp", "127.0.0.1:0")
	require.NoError(t, err)
	defer conn.Close()
	server := &http3.Server{TLSConfig: certificates.TLS, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/consumed" {
			_, _ = io.CopyN(io.Discard, r.Body, 3)
		}
		guarded.ServeHTTP(w, r)
	})}
	go func() { _ = server.Serve(conn) }()
	defer server.Close()
	client := &http3.Transport{TLSClientConfig: certificates.Client().Transport.(*http.Transport).TLSClientConfig}
	defer client.Close()

	send := func(method, path string, body io.Reader) string {
		r, err := http.NewRequestWithContext(t.Context(), method, "https://"+conn.LocalAddr().String()+path, body)
		require.NoError(t, err)
		r.Header.Set("Idempotency-Key", "k")
		a := sitetest.Read(client.RoundTrip(r))
		require.NoError(t, a.Err)
		return a.Text
	}
	undeclared := func(text string) io.Reader { return io.MultiReader(strings.NewReader(text)) }
	for range 2 {
		assert.Equal(t, "1", send(http.MethodDelete, "/", nil))
		assert.Equal(t, "2", send(http.MethodPost, "/", undeclared("bob 5")))
	}
	assert.Contains(t, send(http.MethodPost, "/consumed", undeclared("bob 5")), "body_consumed")
	assert.Contains(t, send(http.MethodPost, "/consumed", undeclared("bob")), "body_consumed")
}
