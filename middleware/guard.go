package middleware

import (
	"cmp"
	"context"
	"errors"
	"io"
	"maps"
	"net/http"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/guard"
	"github.com/reqlock/reqlock/internal/guard/degrade"
	"github.com/reqlock/reqlock/internal/guard/memlimit"
	"github.com/reqlock/reqlock/internal/guard/outage"
	"github.com/reqlock/reqlock/internal/guard/telemetry"
	"github.com/reqlock/reqlock/internal/modelapi"
	"github.com/reqlock/reqlock/internal/request/reqbody"
	"github.com/reqlock/reqlock/internal/response/respwriter"
	"github.com/reqlock/reqlock/internal/stores/optional"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
)

// A Guard runs one handler at a time per key. Create it with [NewGuard]. Its methods
// are safe for concurrent use.
type Guard struct {
	config
	locks     lock.Locker
	key       keyfuncs.Func
	fallback  *fallbackLocker // nil without WithFallback
	holds     holdTime
	bodies    *reqbody.Pool
	responses *memlimit.Pool
	routes    sync.Map // route name to *telemetry.Route
	problems  degrade.Reporter
	outages   outage.Tracker
}

// NewGuard returns a Guard that derives a key from each request and locks it in locks. Guards
// that share a Locker also share its keys.
//
// One Guard can serve any number of routes. It estimates Retry-After from the mean duration of
// all its handlers, so give a much slower or faster route its own Guard.
//
// The error lists every problem with the arguments, one per line.
func NewGuard(locks lock.Locker, key keyfuncs.Func, opts ...Option) (*Guard, error) {
	c, err := newConfig(opts)
	if !base.IsNil(locks) && same(locks, c.fallbackLocks) {
		err = errors.Join(err, errors.New("middleware: WithFallback: it is the guard's own lock.Locker"))
	}
	if err := errors.Join(required("the lock.Locker", locks), required("the key function", key), err); err != nil {
		return nil, err
	}
	g := &Guard{config: c, locks: locks, key: key, bodies: reqbody.NewPool(c.maxBody, c.bodyMemory)}
	g.responses = memlimit.Responses.NewPool(c.responseMemory)
	g.problems.Observer, g.outages.Limit = c.observer, c.outageWait
	if c.fallbackLocks != nil {
		g.fallback = newFallbackLocker(locks, c.fallbackLocks, c.observer)
	}
	g.checkSetUp()
	return g, nil
}

// Interrupt cancels the context of the handler that holds key, in any process, with
// the cause [lock.ErrInterrupted]. It reports whether the key was held. key is a
// result of the guard's key function.
func (g *Guard) Interrupt(ctx context.Context, key string) (bool, error) {
	if g.fallback != nil {
		return g.fallback.interrupt(ctx, key)
	}
	return g.locks.Interrupt(ctx, key)
}

// Serve guards one request and reports whether next ran. If next did not run, Serve
// has written the response. next runs on the caller's goroutine.
//
// next receives the lease's context, and a ResponseWriter with the optional
// interfaces of w, such as [http.Flusher] and [http.Hijacker]. With [WithJoin],
// [WithReplay], [WithResume] or a token quota, http.CloseNotifier is not available.
// With WithJoin, a disconnect cancels the context only when the last client has left.
//
// An adapter's next can have the methods Unanswered() bool and Failed() bool. If
// Unanswered returns true after next has run, outer middleware writes the response.
// Followers then run their own handlers, and retries get [OutcomeUnknown]. If Failed
// also returns true, retries run the handler again.
//
// A panic or runtime.Goexit in next continues after the key is released. Serve
// itself panics with [http.ErrAbortHandler] to abort a partial response.
func (g *Guard) Serve(w http.ResponseWriter, r *http.Request, next http.Handler) (ran bool) {
	if g.skips(r) {
		next.ServeHTTP(w, r)
		return true
	}
	if adapter, ok := next.(optional.Bypasser); ok {
		adapter.Bypass(&g.problems)
		return true
	}
	req := g.newRequest(w, r, next)
	defer req.buffers.Close()
	if err := req.verify(); err != nil {
		return req.respond(req.reject(err))
	}
	if g.resumer != nil && g.resumer.Reconnects(r) {
		g.Resume(w, r)
		return false
	}
	if err := req.classify(); err != nil {
		return req.respond(req.reject(err))
	}
	req.stream.watch(r)
	defer req.stream.unwatch()
	if out, done := req.lookUp(); done {
		return req.respond(out)
	}
	if err := req.checkEarlyStop(); err != nil {
		return req.respond(req.reject(err))
	}
	if req.joinable {
		joining := base.Ptr(req) // a copy, so that only joinable requests escape to the heap
		req.buffers = reqbody.Account{}
		defer joining.buffers.Close()
		return joining.respond(joining.preferRecord(joining.join()))
	}
	return req.respond(req.preferRecord(req.execute(r.Context(), w, req.lockOptions(), nil)))
}

// execute runs the handler under the lock. run is nil unless the request leads a
// shared response.
//
// Each clean-up is deferred before its stage, because an observer can panic inside
// the stage. A clean-up does nothing if its stage has taken nothing.
//
// stream.open and startReserve send their commands in the background, so that the log, the claim
// and the reservation share one round trip.
func (req *request) execute(ctx context.Context, w http.ResponseWriter, o lock.Options, run Run) (out outcome) {
	req.ctx, req.w, req.run = ctx, w, run
	defer req.endAfterPanic()
	req.detach()
	defer req.detached.end()
	req.ctx = req.stream.cancelOnStop(req.ctx)

	if err := req.admit(); err != nil {
		return req.reject(err)
	}
	if err := req.planQuota(); err != nil {
		return req.reject(err)
	}
	if err := req.planSlot(); err != nil {
		return req.reject(err)
	}
	defer req.release(&out)
	if err := req.acquire(o); err != nil {
		return req.reject(err)
	}
	req.shareTap()
	defer req.stream.close(&out)
	if !req.likelyDuplicate() || req.takesSlotFirst() {
		req.stream.open(req.ctx, run, req.detached)
	}
	defer req.releaseSlot()
	if err := req.takeSlot(); err != nil {
		return req.reject(err)
	}
	req.supervise()

	defer req.awaitQuota()
	req.startReserve()
	defer req.store(&out)
	if out, done := req.claimRecord(); done {
		return out
	}
	defer req.endResponse(&out)
	req.stream.open(req.ctx, run, req.detached) // for a likely duplicate that has found no record
	if err := req.reserve(); err != nil {
		return req.reject(err)
	}
	if err := req.stream.awaitOpen(req.ctx); err != nil {
		return req.reject(err)
	}
	if err := req.stream.checkStop(req.ctx, req.claim != nil); err != nil {
		return req.reject(err)
	}
	if err := req.confirmSlot(); err != nil {
		return req.reject(err)
	}
	req.w = req.stream.attach(req.detached.or(ctx), req.w)
	req.closeAtFinalEvent()
	defer req.releaseSlot() // the next request need not wait for the stores
	return req.runHandler()
}

// A request holds the state of one call to Serve. Only the goroutine of that call
// uses it. The fields are grouped by the stage that sets them.
type request struct {
	guard   *Guard
	client  http.ResponseWriter // writer that was passed to Serve
	r       *http.Request       // request that was passed to Serve
	next    http.Handler
	body    io.ReadCloser // replacement for r.Body; see installBody
	buffers reqbody.Account
	arrived time.Time
	details *telemetry.Details // nil without WithObserver

	outageWait *outage.Wait // nil without WithOutageWait

	// classify
	key      string
	outer    *scope     // scope of an outer guard that holds the same key, or nil
	work     string     // value that equal requests share; "" if the request equals no other
	entry    *entry     // nil if the response is not recorded
	stream   *resumable // nil if the response is not resumable
	joinable bool

	// execute; later stages wrap ctx and w for the handler
	ctx      context.Context
	w        http.ResponseWriter
	run      Run       // nil unless the request leads a shared response
	detached *detached // nil if a disconnect cancels ctx immediately

	// acquire
	scope    *scope
	waited   bool          // whether the request has waited for another one
	lease    lock.Lease    // nil until acquired, and nil if an outer guard holds the key
	acquired time.Duration // time from arrival to the lease

	// planSlot and takeSlot
	slot *slotNeed // nil if the request needs no slot from this guard

	// supervise
	limit      *limitedLease // nil without WithMaxHold
	stalls     *stallWatch
	unwatchRun func() bool // cancels the call of run.Stopped

	// claimRecord
	claim Claim // nil if nothing will be stored

	// planQuota and reserve
	spending          Spending             // nil if no limit applies
	reserving         <-chan reserveResult // pending result of startReserve, or nil
	settling          <-chan lock.Settled  // pending result of startSettle, or nil
	planned, reserved bool

	// runHandler
	cause    error // reason why the handler did not complete its response; see Claim.End
	panicked handlerPanic
}

func (g *Guard) newRequest(w http.ResponseWriter, r *http.Request, next http.Handler) request {
	return request{
		guard: g, client: w, r: r, next: next, body: r.Body,
		arrived: time.Now(), details: g.newDetails(r), outageWait: g.outages.NewWait(),
	}
}

// An outcome describes what respond must still do. The zero value means that the
// client has received the complete response of another request.
type outcome struct {
	ran      bool     // whether the handler ran
	bypassed bool     // whether the handler reached an inner guard that did not run its own
	partial  bool     // whether the response has started and must be aborted
	denial   *Denial  // reason for rejecting the request or stopping its handler, or nil
	encoding []string // Content-Encoding from before a stopped handler ran
}

// featureRequest returns the request for a feature that is called without a lease.
func (req *request) featureRequest() *http.Request { return req.r.WithContext(req.featureContext()) }

func (req *request) featureContext() *guard.Context {
	ctx, g := req.r.Context(), req.guard
	wait := cmp.Or(req.outageWait, guard.From(ctx).Wait)
	return &guard.Context{Context: ctx, Env: guard.Env{Problems: &g.problems, Responses: g.responses, Wait: wait}}
}

// likelyDuplicate reports whether the claim will probably find a record. Such a request must not
// take quota or replace the latest log before its claim, even briefly.
func (req *request) likelyDuplicate() bool {
	return req.entry != nil && (req.waited || req.entry.inProgress())
}

func (req *request) elapsed() time.Duration { return time.Since(req.arrived) }

// runHandler calls the guarded handler and sets req.cause. A panic continues with its stack.
func (req *request) runHandler() outcome {
	encoding := req.client.Header()["Content-Encoding"]
	req.announce()
	req.cause = ErrRunFailed // unless the handler returns
	w, r := req.w, req.r.WithContext(req.handlerContext())
	r.Body = req.handlerBody()
	if req.claim != nil {
		w = req.claim.Writer(w)
	}
	if req.stream.logging() { // before the Recorder and the Sharer, so that all clients get the same IDs
		w = req.stream.log.Writer(w)
	}
	if req.spending != nil {
		w, r = req.spending.Begin(w, r)
	}
	req.preventCompression(r)
	w, sent := respwriter.Track(w)
	defer func() {
		req.r.MultipartForm = r.MultipartForm // net/http removes only the files of its own request
	}()
	defer req.notePanic(r.Context(), w, sent)
	ctx := r.Context()
	if own, ok := sent.(*respwriter.Writer); ok { // otherwise the adapter discards the error
		previous := own.DiscardLateError(ctx)
		defer own.DiscardLateError(previous)
	}
	defer req.reportRejectionInStream(ctx, w)
	req.next.ServeHTTP(w, r)

	req.cause = endCause(ctx, req.next, !sent.Written() && respwriter.RouterMayRespond(w))
	if err := respwriter.RejectionFrom(ctx).Err(); err != nil && ctx.Err() == nil && !sent.Written() {
		req.cause = ErrFailed // like a server error, the denial is not recorded
		return outcome{ran: true, denial: base.Ptr(req.denialFor(err)), encoding: encoding}
	}
	reason := reasonFor(req.cause)
	if reason == "" || req.outerResponds() || sent.Written() && !partial(w, req.r, sent) {
		return outcome{ran: true, bypassed: req.scope.bypassed()}
	}
	return outcome{ran: true, partial: sent.Written(), denial: base.Ptr(newDenial(reason, 0, req.cause)), encoding: encoding}
}

// endResponse settles the quota, which can write the last bytes, and then finishes the log.
func (req *request) endResponse(out *outcome) {
	defer req.stream.finish(req.ctx, req.cause, out) // even if settle panics
	req.settle()
}

// reportRejectionInStream adds an error event to a stream that has ended early, after a quota
// rejected one of the handler's model calls. ctx and w belong to the handler.
func (req *request) reportRejectionInStream(ctx context.Context, w http.ResponseWriter) {
	rejection := respwriter.RejectionFrom(ctx)
	if rejection.Err() == nil || ctx.Err() != nil {
		return
	}
	tap := modelapi.TapFrom(ctx)
	stream := tap.Peek()
	finished := stream.Answered // the answer had ended before the rejection
	if rejection.Continued() {
		finished = stream.Complete && !tap.InEvent()
	}
	if !finished && tap.Format().AcceptsEvents() {
		if tap.InEvent() { // for example, the text of a late http.Error
			_, _ = w.Write([]byte("\n\n")) // An error means that the client is gone.
		}
		req.guard.writeErrorEvent(w, req.view(req.r.Context()), tap.Format(), req.denialFor(rejection.Err()))
		rejection.Set(nil) // an outer guard must not repeat the event
	}
}

// announce sets the role header, and counts a handler that runs on the fallback.
func (req *request) announce() {
	switch {
	case req.outer != nil || !req.guard.mayJoin(req.r.Context()):
	case req.waited:
		req.guard.setRole(req.client, roleQueued)
	default:
		req.guard.setRole(req.client, roleLeader)
	}
	if lease, ok := req.lease.(*fallbackLease); ok {
		req.guard.fallback.countRun(req.ctx, req.r, lease)
	}
}

func (g *Guard) setRole(w http.ResponseWriter, role string) {
	if !g.noRole {
		w.Header().Set(RoleHeader, role)
	}
}

// endCause returns the cause for Claim.End and Spending.Settle after next has returned.
func endCause(ctx context.Context, next http.Handler, routerMayRespond bool) error {
	switch adapter, ok := next.(optional.Failer); {
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case unanswered(next) && ok && adapter.Failed():
		return ErrFailed
	case unanswered(next), routerMayRespond:
		return ErrNotShared
	}
	return nil
}

// unanswered reports whether next has left the response to outer middleware.
func unanswered(next http.Handler) bool {
	adapter, ok := next.(optional.Unanswerer)
	return ok && adapter.Unanswered()
}

// shareTap gives the features that read the response one Tap, through req.ctx.
func (req *request) shareTap() {
	if req.entry != nil || req.stream != nil || req.spending != nil || req.run != nil {
		req.ctx = modelapi.WithTap(req.ctx)
		if modelapi.IsModelAPI(req.r) {
			modelapi.TapFrom(req.ctx).ExpectModel()
		}
	}
}

// preventCompression removes Accept-Encoding from the handler's request if a feature reads the
// response. Outer middleware keeps the header and can still compress.
func (req *request) preventCompression(r *http.Request) {
	hasReaders := req.claim != nil || req.stream.logging() || req.spending != nil && modelapi.TapFrom(req.ctx).InUse()
	if hasReaders && r.Header["Accept-Encoding"] != nil {
		r.Header = maps.Clone(r.Header)
		r.Header.Del("Accept-Encoding")
	}
}
