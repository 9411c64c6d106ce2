package main

import (
	"net/http"
	"time"
)

// transport serves all outgoing calls.
var transport http.RoundTripper = newTransport()

// newTransport returns a transport that closes a dead HTTP/2 connection after a minute. A call's timeout
// leaves that connection open, so all later calls would fail too.
//
// Some servers close a connection at the fourth ping since they last sent data. The pings are
// therefore rare, and an idle connection closes before its first, so that a model can be silent for two minutes.
func newTransport() *http.Transport {
	t := http.DefaultTransport.(*http.Transport).Clone()
	t.HTTP2 = &http.HTTP2Config{SendPingTimeout: 45 * time.Second, PingTimeout: 15 * time.Second}
	t.IdleConnTimeout = 40 * time.Second
	return t
}
