//go:build !premerge

package examples_test

// These tests need Linux, because macOS ignores SSL_CERT_FILE.

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
)

// maxRecovery is the minute in which a service must replace a dead connection, and a margin for a busy machine.
const maxRecovery = 80 * time.Second

// enhanceYourCalm is HTTP/2's error code for too many pings, and for any other overload.
const enhanceYourCalm = "\x00\x00\x00\x0b"

// A tlsProvider serves HTTPS with one protocol. Its connections can die, and have a limit on pings.
type tlsProvider struct {
	net.Listener
	url      string
	trustEnv string // the variable with which a pod trusts the certificate

	accepted atomic.Int32
	deadUpTo atomic.Int32 // the number of the last dead connection
	maxPings atomic.Int32
}

func serveTLS(t *testing.T, protocol string, h http.Handler) *tlsProvider {
	keyPair := writeKeyPair(t)
	certificate, err := tls.LoadX509KeyPair(keyPair, keyPair)
	require.NoError(t, err)
	listener, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: []tls.Certificate{certificate}, NextProtos: []string{protocol}})
	require.NoError(t, err)

	p := &tlsProvider{Listener: listener, url: "https://" + listener.Addr().String(), trustEnv: "SSL_CERT_FILE=" + keyPair}
	p.maxPings.Store(3) // the default of grpc-go's server, while it sends no data

	srv := &http.Server{Handler: h, Protocols: new(http.Protocols)}
	srv.Protocols.SetHTTP1(protocol != "h2")
	srv.Protocols.SetUnencryptedHTTP2(protocol == "h2") // A providerConn has already decrypted its data.
	go func() { _ = srv.Serve(p) }()
	t.Cleanup(func() { _ = srv.Close() })
	return p
}

func (p *tlsProvider) Accept() (net.Conn, error) {
	conn, err := p.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &providerConn{Conn: conn, provider: p, number: p.accepted.Add(1)}, nil
}

// silenceOpenConnections drops all that the provider sends on them. Calls still arrive, so a repeated one is paid twice.
func (p *tlsProvider) silenceOpenConnections() { p.deadUpTo.Store(p.accepted.Load()) }

type providerConn struct {
	net.Conn
	provider *tlsProvider
	number   int32
	pings    int
}

// Write changes the code with which net/http resets a connection's second call to that of an overloaded server.
func (c *providerConn) Write(data []byte) (int, error) {
	const (
		resetSecondCall = "\x00\x00\x04\x03\x00\x00\x00\x00\x03"
		internalError   = "\x00\x00\x00\x02"
	)

	if c.number <= c.provider.deadUpTo.Load() {
		return len(data), nil
	}
	return c.Conn.Write(bytes.ReplaceAll(data, []byte(resetSecondCall+internalError), []byte(resetSecondCall+enhanceYourCalm)))
}

func (c *providerConn) Read(data []byte) (int, error) {
	const (
		pingHeader   = "\x00\x00\x08\x06\x00\x00\x00\x00\x00"
		tooManyPings = "\x00\x00\x08\x07\x00\x00\x00\x00\x00" + "\x7f\xff\xff\xff" + enhanceYourCalm // GOAWAY
	)

	n, err := c.Conn.Read(data)
	c.pings += bytes.Count(data[:n], []byte(pingHeader))
	if c.pings > int(c.provider.maxPings.Load()) {
		_, _ = c.Write([]byte(tooManyPings))
		return 0, net.ErrClosed
	}
	return n, err
}

// A tlsChat is a pod of examples/chat or examples/sockets, whose model answers a question with "an answer".
type tlsChat struct {
	*site
	service  string
	pod      pod
	provider *tlsProvider
	silence  atomic.Int64 // the model's pause before its header
	reset    atomic.Bool  // whether the provider resets the next call
}

// startTLSChat returns when a first question has opened a connection to the model.
func startTLSChat(t *testing.T, service, protocol string) *tlsChat {
	c := &tlsChat{site: &site{t: t, calls: make(chan modelCall, 8)}, service: service}
	c.fixedAnswer.Store(new("an answer"))
	c.provider = serveTLS(t, protocol, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if c.reset.Swap(false) {
			panic(http.ErrAbortHandler)
		}
		time.Sleep(time.Duration(c.silence.Load()))
		c.serveModel(w, r)
	}))
	c.pod = startPod(t, buildExample(t, service), "OPENAI_BASE_URL="+c.provider.url, c.provider.trustEnv)

	require.True(t, c.answers("first", time.Minute))
	return c
}

// answers reports whether a question gets its answer. The test fails if the service is still working after limit.
func (c *tlsChat) answers(text string, limit time.Duration) bool {
	c.t.Helper()
	if c.service == "sockets" {
		return askOverSocketWithin(c.t, limit, c.pod.addr, text).Text == "an answer"
	}

	resp := c.pod.sendWithin(c.t, limit, "ann", "POST /chats/1/messages", fmt.Sprintf(`{"id":%q,"text":%[1]q}`, text))
	require.Contains(c.t, []int{http.StatusOK, http.StatusInternalServerError}, resp.StatusCode, "A page repeats a question after 502 to 504.")
	return strings.Contains(bodyOf(c.t, resp), "an answer")
}

// runTogether runs subtests that mostly wait, concurrently, whatever the flag -parallel allows.
func runTogether(t *testing.T, cases map[string]func(*testing.T)) {
	var running sync.WaitGroup
	for name, run := range cases {
		running.Go(func() { t.Run(name, run) })
	}
	running.Wait()
}

func TestServicesReplaceALostConnectionAndRepeatNoPaidCall(t *testing.T) {
	t.Parallel()
	afterSilence := func(service string) func(*testing.T) {
		return func(t *testing.T) {
			c := startTLSChat(t, service, "h2")
			c.provider.silenceOpenConnections()

			assert.False(t, c.answers("lost", maxRecovery))
			assert.True(t, c.answers("next", time.Minute))
			assert.Len(t, c.calls, 3)
		}
	}

	runTogether(t, map[string]func(*testing.T){
		"sockets": afterSilence("sockets"),
		"chat":    afterSilence("chat"),
		"chat, with a provider that refuses pings": func(t *testing.T) {
			c := startTLSChat(t, "chat", "h2")
			c.provider.maxPings.Store(0)
			c.fixedAnswer.Store(nil) // The model stays silent.

			assert.False(t, c.answers("lost", maxRecovery))
			assert.Len(t, c.calls, 2)
		},
		"payments": func(t *testing.T) {
			s := startPaymentService(t, pgtest.Database(t))
			provider := serveTLS(t, "h2", proxyTo(s.provider))
			p := startPod(t, buildExample(t, "payments"), append(s.podEnv, "PROVIDER_URL="+provider.url, provider.trustEnv, "PAGE_URL=http://localhost/")...)
			require.Equal(t, http.StatusCreated, p.post(t, "7/pay", "a", "good").StatusCode)

			const twoTimeouts = time.Minute // The connection must close earlier, or the SDK's last attempt can use it too.
			provider.silenceOpenConnections()
			resp := p.sendWithin(t, twoTimeouts, "ann", "POST /orders/42/pay", "card=good",
				"Idempotency-Key", "b", "Content-Type", "application/x-www-form-urlencoded")
			assert.Equal(t, http.StatusCreated, resp.StatusCode)
			assert.Len(t, s.chargedCards(t, "42"), 1)
		},
	})
}

func TestChatRepeatsACallThatAnOverloadedProviderHasReset(t *testing.T) {
	t.Parallel()
	c := startTLSChat(t, "chat", "h2")

	c.reset.Store(true)
	assert.True(t, c.answers("second", time.Minute))
	assert.Len(t, c.calls, 2)
}
