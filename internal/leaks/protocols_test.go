//go:build !race

package leaks_test

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"testing"

	"github.com/quic-go/quic-go"
	"github.com/quic-go/quic-go/http3"
	"github.com/quic-go/quic-go/testutils/simnet"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

// A protocol serves h in a bubble, until the test ends.
type protocol func(t *testing.T, h http.Handler) (client *http.Client, url string)

var protocols = map[string]protocol{"HTTP1": serveTCP(false), "HTTP2": serveTCP(true), "HTTP3": serveQUIC}

func serveTCP(http2 bool) protocol {
	return func(t *testing.T, h http.Handler) (*http.Client, string) {
		srv := sitetest.Serve(t, h, http2)
		return srv.Client(), srv.URL
	}
}

func serveQUIC(t *testing.T, h http.Handler) (*http.Client, string) {
	certificates := sitetest.Serve(t, http.NotFoundHandler(), true)
	network := new(simnet.PerfectRouter)
	serverConn := simnet.NewSimConn(&net.UDPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 443}, network)
	clientConn := simnet.NewSimConn(&net.UDPAddr{IP: net.IPv4(127, 0, 0, 2), Port: 443}, network)

	server := &http3.Server{TLSConfig: certificates.TLS, Handler: h}
	go func() { _ = server.Serve(serverConn) }()
	transport := &http3.Transport{
		TLSClientConfig: certificates.Client().Transport.(*http.Transport).TLSClientConfig,
		Dial: func(ctx context.Context, _ string, tlsConfig *tls.Config, config *quic.Config) (*quic.Conn, error) {
			return quic.Dial(ctx, clientConn, serverConn.LocalAddr(), tlsConfig, config)
		},
	}

	t.Cleanup(func() {
		_ = transport.Close()
		_ = server.Close()
		_ = clientConn.Close()
		_ = serverConn.Close()
	})
	return &http.Client{Transport: transport}, "https://127.0.0.1"
}
