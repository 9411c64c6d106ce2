package redistest

import (
	"context"
	"net"
	"sync"
)

// A Dialer opens TCP connections, and can make the dials to an address hang. Together with
// [Server.Pause] or [Proxy.BlackHole], it imitates a machine whose packets vanish. The zero value
// is ready, and its methods may be called concurrently.
type Dialer struct {
	silent sync.Map // set of addresses
}

// Silence makes each later dial to addr hang until its context ends.
func (d *Dialer) Silence(addr string) { d.silent.Store(addr, struct{}{}) }

// Dial has the signature of the dialers of go-redis and pgx.
func (d *Dialer) Dial(ctx context.Context, network, addr string) (net.Conn, error) {
	if _, silent := d.silent.Load(addr); silent {
		<-ctx.Done() // the next call then returns the error of a real dial
	}
	return new(net.Dialer).DialContext(ctx, network, addr)
}
