package middleware

import (
	"context"
	"net/http"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/response/detach"
	"github.com/reqlock/reqlock/internal/response/respwriter"
)

// detached is a request's context that, after begin, outlives a client disconnect for a
// limited time. Any other cancellation takes effect immediately.
type detached struct {
	context.Context
	cancel context.CancelCauseFunc
	parent context.Context
	limit  time.Duration
	disarm func() bool

	mu    sync.Mutex
	w     http.ResponseWriter // set while the handler runs
	timer detach.Timer
}

// detachLimit returns the time for which the handler may continue without clients.
func (req *request) detachLimit() (limit time.Duration) {
	if req.entry != nil {
		limit = req.entry.detach
	}
	if req.stream != nil {
		limit = max(limit, req.guard.resumer.Detach())
	}
	return limit
}

// detach replaces req.ctx if the handler may outlive its client. For a leader, the Sharer does it.
func (req *request) detach() {
	limit := req.detachLimit()
	// Under an outer lease, a detached handler would not be cancelled when that lease is lost.
	if limit == 0 || req.run != nil || req.outer != nil {
		return
	}

	d := &detached{parent: req.ctx, limit: limit}
	d.Context, d.cancel = context.WithCancelCause(context.WithoutCancel(d.parent))
	d.disarm = context.AfterFunc(d.parent, d.parentDone)
	req.ctx = d
	req.detached = d
}

// or returns d, or ctx if d is nil.
func (d *detached) or(ctx context.Context) context.Context {
	if d == nil {
		return ctx
	}
	return d
}

func (d *detached) parentDone() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.w == nil || !clientLeft(d.parent) {
		d.cancel(context.Cause(d.parent))
		return
	}
	d.timer.Start(&d.mu, d.limit, func() {
		d.cancel(detach.ErrExpired)
		respwriter.FailWrites(d.w)
	})
}

// surviveDisconnect lets the handler continue without its client from now on, because
// a retry or a resumed client will collect the response.
func (req *request) surviveDisconnect() {
	if req.run != nil {
		req.run.Recorded()
	} else if req.detached != nil {
		req.detached.begin(req.client)
	}
}

func (d *detached) begin(w http.ResponseWriter) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if cause := context.Cause(d.parent); cause != nil { // parentDone may not have run yet.
		d.cancel(cause)
		return
	}
	d.w = w
}

// extend makes the readers of a resumable stream count as clients.
func (d *detached) extend(lastRead func() time.Time) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.timer.LastRead = lastRead
}

// end cancels the context. The writer is not used after end returns. d may be nil.
func (d *detached) end() {
	if d == nil {
		return
	}
	d.disarm()
	d.mu.Lock()
	defer d.mu.Unlock()
	d.w = nil
	d.timer.Stop()
	d.cancel(nil)
}
