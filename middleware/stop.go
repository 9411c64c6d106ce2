package middleware

import (
	"fmt"
	"net/http"
)

// Stop is the handler for a stop button. It derives the key from r and calls [Guard.Interrupt].
// Register it for POST or DELETE, with the same authentication and path parameters as the guarded
// route. Do not put it behind the guard, because it would wait for the handler that it must stop.
//
// The response is 200 with {"stopped":true}, or with {"stopped":false} if no request held the key.
// A missing key or an outage is written as a [Denial].
func (g *Guard) Stop(w http.ResponseWriter, r *http.Request) {
	req := g.newRequest(w, r, nil)
	defer req.buffers.Close()
	req.respond(req.stop())
}

func (req *request) stop() outcome {
	g, ctx := req.guard, req.r.Context()
	var err error
	if req.key, err = req.derive("key", g.key); err != nil {
		return req.reject(err)
	}
	stopped := false
	if g.outerScope(ctx, req.key) != nil { // the holder is this request itself
		g.problems.Report(ctx, stopGuarded, nil)
	} else if stopped, err = g.Interrupt(ctx, req.key); err != nil {
		// WithOutageWait does not apply, because a repeated interrupt could stop the next holder.
		return req.reject(err)
	}
	req.client.Header().Set("Content-Type", "application/json")
	req.client.Header().Set("Cache-Control", "no-store")
	_, _ = fmt.Fprintf(req.client, `{"stopped":%t}`, stopped)
	return outcome{}
}
