package ginlock

import (
	"net"
	"net/http"

	"github.com/gin-gonic/gin"
)

// hideHeadersOnAbort must be deferred. During a panic with [http.ErrAbortHandler], it replaces
// c.Request with a copy that has no headers, because gin.Recovery logs the headers of an
// aborted request, including cookies and API keys.
//
// The panic continues. Otherwise outer middleware could cache the partial response or commit
// its transaction.
func hideHeadersOnAbort(c *gin.Context) {
	p := recover()
	if p == nil {
		return
	}
	if p == http.ErrAbortHandler {
		r := *c.Request
		r.Header = http.Header{}
		if ip := c.ClientIP(); ip != c.RemoteIP() { // The access log needs the forwarded address.
			r.RemoteAddr = net.JoinHostPort(ip, "0")
		}
		c.Request = &r
	}
	panic(p)
}
