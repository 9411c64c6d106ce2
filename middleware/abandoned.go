package middleware

// This file lets a Locker's Close wait for the handlers whose clients have left.

import "github.com/reqlock/reqlock/internal/stores"

// hiddenFromShutdown reports whether http.Server.Shutdown stops waiting for the handler when the client
// leaves. It waits only for HTTP/2's streams, and for the server's own goroutine.
func (req *request) hiddenFromShutdown() bool { return req.r.ProtoMajor > 1 || req.loan.CanEnd() }

// track makes the Locker and the Recorder's store wait in Close while the handler is abandoned.
func (req *request) track() {
	if req.hiddenFromShutdown() {
		stores.HandlersOf(req.guard.locks).Add(req.scope)
		stores.TraitsOf(req.guard.recorder).Handlers.Add(req.scope)
	}
}

// untrack undoes track.
func (req *request) untrack() {
	if req.hiddenFromShutdown() {
		stores.HandlersOf(req.guard.locks).Remove(req.scope)
		stores.TraitsOf(req.guard.recorder).Handlers.Remove(req.scope)
	}
}

// Abandoned implements [stores.Handler]. An outer guard can hide the disconnect from this one.
func (s *scope) Abandoned() bool {
	requestEnded := func(o *scope) bool { return o.Env.Request.Err() != nil }
	return s.Err() == nil && findScope(s, requestEnded) != nil
}
