package middleware

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/guard/degrade"
	"github.com/reqlock/reqlock/internal/guard/outage"
	"github.com/reqlock/reqlock/internal/request/idemkey"
	"github.com/reqlock/reqlock/internal/stores"
	"github.com/reqlock/reqlock/internal/stores/stops"
	"github.com/reqlock/reqlock/middleware/lock"
)

// Stop is the handler for a stop button. Register it for POST or DELETE, with the same
// authentication and path parameters as the guarded route. Do not put it behind the guard, because
// it would wait for the handler that it must stop.
//
// With the query parameter "message", Stop ends only the caller's request that has this
// Idempotency-Key, in any process. That request is interrupted if it holds the key. It is rejected
// as [Interrupted] if it waits for the key, or arrives within a minute. The parameter needs
// [WithResume]; otherwise Stop ends nothing and warns. With [WithJoin], also use [WithReplay].
// Without it, equal requests with different names share one handler and stop together, and Stop warns.
// Redis keeps the latest 128 named Stops per user and key, and a process without Redis keeps 50,000
// in total. The request of an older Stop can run. A failover of Redis can discard a Stop, and the
// handler then continues.
//
// Without the parameter, Stop calls [Guard.Interrupt] for the key of r. With [WithJoin], it then
// waits up to a second for the release, so that the client's next request cannot join the stopped one.
//
// The response is 200 with {"stopped":true}, or with {"stopped":false} if no such request held the
// key. A missing key, an invalid name or an outage is written as a [Denial].
func (g *Guard) Stop(w http.ResponseWriter, r *http.Request) {
	req := g.newRequest(w, r, nil)
	defer req.loan.ExitIfEnded()
	defer req.buffers.Close()

	stopped, err := req.stop()
	if err != nil {
		req.respond(req.reject(err))
		return
	}

	w = req.client
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Cache-Control", "no-store")
	_, _ = fmt.Fprintf(w, `{"stopped":%t}`, stopped)
	req.respond(outcome{})
}

var (
	stopWithoutResume = degrade.Problem{
		Feature: degrade.Guard, Cause: "stop_without_resume",
		Message: "a Stop with ?message= stops nothing, because the guard stores no Stops: use preset.Chat, or WithResume with package resume",
	}
	stopWithoutReplay = degrade.Problem{
		Feature: degrade.Guard, Cause: "stop_without_replay",
		Message: "a Stop with ?message= also ends equal messages with other names, because they share one handler: use preset.Chat, or WithReplay",
	}
)

// stop ends the message that the query names, or else the current holder of the request's key.
func (req *request) stop() (stopped bool, err error) {
	g := req.guard
	ctx := req.r.Context()

	req.key, err = req.derive("key", g.key)
	if err != nil {
		return false, err
	}
	name, err := messageName(req.r.URL.RawQuery)
	if err != nil {
		return false, deny(BadIdempotencyKey, "the parameter message is invalid: "+err.Error(), err)
	}
	if g.outerScope(ctx, req.key) != nil { // the holder is this request itself
		g.problems.Report(ctx, stopGuarded, nil)
		return false, nil
	}

	if name == "" {
		return g.stopHolder(ctx, req.key)
	}
	return req.stopMessage(ctx, name)
}

// stopHolder interrupts the request that holds key. WithOutageWait does not apply, because a
// repeated interrupt could stop the next holder.
func (g *Guard) stopHolder(ctx context.Context, key string) (stopped bool, err error) {
	stopped, err = g.Interrupt(ctx, key)
	if stopped && g.sharer != nil {
		g.awaitRelease(ctx, key)
	}
	return stopped, err
}

// stopMessage ends the caller's request whose Idempotency-Key is name.
func (req *request) stopMessage(ctx context.Context, name string) (stopped bool, err error) {
	g := req.guard
	registry := stops.Of(g.resumer)
	if registry == nil {
		g.problems.Report(ctx, stopWithoutResume, nil)
		return false, nil
	}
	if g.sharer != nil && g.recorder == nil {
		g.problems.Report(ctx, stopWithoutReplay, nil)
	}

	if err := req.identifyStream(); err != nil {
		return false, err
	}
	id := stops.NewID(req.key, req.stream.Caller, name)

	ctx = context.WithoutCancel(ctx) // A page can send its Stop and close.
	return req.outageWait.Retry(ctx, outage.ReadLog, func() (bool, error) {
		held, err := registry.Stop(ctx, id)
		stopped = stopped || held // A failed attempt can have stopped a holder in this process.
		return stopped, err
	})
}

// messageName returns the parameter "message", or "" if there is none. URL.Query would drop a
// malformed name, and the Stop would then end any message.
func messageName(query string) (string, error) {
	var names []string
	for pair := range strings.SplitSeq(query, "&") {
		if param, value, _ := strings.Cut(pair, "="); param == "message" {
			name, err := url.QueryUnescape(value)
			if err != nil {
				return "", errors.New("it is not URL-encoded")
			}
			names = append(names, name)
		}
	}
	return idemkey.Parse(names)
}

// awaitRelease waits up to a second until key no longer has its current holder. A holder refuses
// new followers as soon as the interrupt arrives, but only its release is visible to other processes.
func (g *Guard) awaitRelease(ctx context.Context, key string) {
	ctx, cancel := lag.WithTimeout(ctx, time.Second)
	defer cancel()

	read := context.WithoutCancel(ctx) // Other requests can share the read.
	first, err := stores.Holder(read, g.locks, key)
	if err != nil || first.Token == "" {
		return
	}

	for pause := time.Millisecond; ; pause = min(2*pause, 25*time.Millisecond) {
		if slept := base.Sleep(ctx, pause); !slept {
			return
		}
		holder, err := stores.Holder(read, g.locks, key)
		if err != nil || holder.Token != first.Token || holder.Fence != first.Fence {
			return
		}
	}
}

// checkEarlyStop rejects a message whose Stop came first, before it can interrupt another one.
// Without a look-up and without WithInterrupt, that is not worth a round trip.
func (req *request) checkEarlyStop() error {
	worthChecking := !req.entry.inProgress() && (req.entry != nil || req.guard.grace > 0)
	if worthChecking && req.stream.stoppedEarly(req.r.Context()) {
		return lock.ErrInterrupted
	}
	return nil
}

// preferRecord replaces the rejection of a stopped message if an earlier attempt has finished in
// the meantime. A Stop does not affect a message that has ended.
func (req *request) preferRecord(out outcome) outcome {
	rejected := out.denial != nil && !out.ran && !out.mustAbort
	if !rejected || !req.stream.stopped() {
		return out
	}

	recorded, done := req.lookUp()
	if !done || recorded.deniedAs(Unavailable) {
		return out
	}
	return recorded
}
