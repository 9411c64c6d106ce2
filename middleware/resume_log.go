package middleware

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/reqlock/reqlock/internal/guard/degrade"
	"github.com/reqlock/reqlock/internal/guard/outage"
	"github.com/reqlock/reqlock/internal/modelapi"
	"github.com/reqlock/reqlock/internal/request/idemkey"
	"github.com/reqlock/reqlock/internal/response/detach"
	"github.com/reqlock/reqlock/internal/response/respwriter"
	"github.com/reqlock/reqlock/internal/stores/optional"
	"github.com/reqlock/reqlock/internal/stores/stops"
	"github.com/reqlock/reqlock/middleware/lock"
)

// A resumable owns the log and the named Stop of a request with [WithResume]. The two share a life
// cycle, because the stream route and a Stop must find the request during the same period.
//
//	watch      open       attach      finish       close
//	→ waiting  → holding  → logging  → finishing  → ended
//
// close can follow any state. Only the goroutine of the request calls the methods. On a nil
// resumable, the methods that Serve and execute call do nothing.
type resumable struct {
	Stream
	guard      *Guard
	client     http.ResponseWriter // writer that was passed to Serve
	outageWait *outage.Wait
	state      streamState

	// nested is true inside another guard, which keeps its key until the client's response ends. The
	// handler must not write ahead then, because a resume ends that response only in a blocked write.
	nested bool

	// waiting
	message *stops.Message // nil if no Stop can name the request
	unbind  func()         // releases the latest context of cancelOnStop, or nil

	// holding; log, openErr and panicked may be read only after opened is closed
	ctx      context.Context // context of the lease
	opened   chan struct{}   // closed when Resumer.Open has returned
	log      StreamLog       // nil if Open has failed
	openErr  error
	panicked any // panic of an Open that ran on another goroutine

	// logging
	writer *detach.Writer
}

type streamState uint8

const (
	streamWaiting   streamState = iota // The request has no log, and polls for its Stop.
	streamHolding                      // A Stop finds the request as the holder, and Open has been called.
	streamLogging                      // The handler writes to the log.
	streamFinishing                    // The end of the log is being stored in the background.
	streamEnded                        // Nothing more is written to the log.
)

var (
	notLogged = degrade.Problem{
		Feature: degrade.Resume, Cause: "store_unavailable",
		Message: "the log of a stream could not be opened, so clients cannot resume it: check the store, and close it only after the server",
	}
	logLimit      = degrade.Problem{Feature: degrade.Resume, Cause: "limit", Message: "a limit of the log is too low"}
	stopUnchecked = degrade.Problem{
		Feature: degrade.Resume, Cause: "stop_unchecked",
		Message: "a message started while its store was unavailable, so an earlier Stop takes effect only when the store returns: check the store",
	}
)

// identifyStream sets req.stream.
func (req *request) identifyStream() error {
	g := req.guard
	caller, err := req.derive("caller", g.streamCaller)
	req.stream = &resumable{
		Stream:     Stream{Key: req.key, Caller: caller, TTL: g.acquire.WithDefaults().TTL},
		guard:      g,
		client:     req.client,
		outageWait: req.outageWait,
		nested:     outermostScope(req.r.Context()) != nil,
	}
	return err
}

// watch starts to poll for the Stop of r in the background, until unwatch.
func (s *resumable) watch(r *http.Request) {
	if s == nil {
		return
	}
	s.Request = r
	registry := stops.Of(s.guard.resumer)
	name, _ := idemkey.From(r.Header) // Only a Recorder rejects an invalid header.
	if registry != nil && name != "" {
		s.message = registry.NewMessage(stops.NewID(s.Key, s.Caller, name))
	}
}

// unwatch undoes watch and cancelOnStop. A later call of open starts the checks again.
func (s *resumable) unwatch() {
	if !s.named() {
		return
	}
	s.message.End()
	s.releaseContext()
}

// named reports whether a Stop can name the request.
func (s *resumable) named() bool { return s != nil && s.message != nil }

// stopped reports whether the request has found its Stop.
func (s *resumable) stopped() bool { return s.named() && s.message.Stopped.Err() != nil }

// stoppedEarly is like stopped, but first waits for the check that watch has started.
func (s *resumable) stoppedEarly(ctx context.Context) bool {
	if s.named() {
		_ = s.message.Checked(ctx) // checkStop handles an outage.
	}
	return s.stopped()
}

// cancelOnStop returns a context that the request's Stop cancels. The context ends with unwatch or
// with the next call.
func (s *resumable) cancelOnStop(parent context.Context) context.Context {
	if !s.named() {
		return parent
	}
	s.releaseContext()
	ctx, cancel := context.WithCancelCause(parent)
	disarm := context.AfterFunc(s.message.Stopped, func() { cancel(lock.ErrInterrupted) })
	s.unbind = func() {
		disarm()
		cancel(nil)
	}
	return ctx
}

func (s *resumable) releaseContext() {
	if s.unbind != nil {
		s.unbind()
	}
}

const (
	// maxClientWait is how long the handler of a shared stream waits for clients that read nothing. A
	// client that has lost its network closes no connection, and TCP gives up only after 15 minutes.
	maxClientWait = 30 * time.Second

	// maxClientPause is the wait after which package resume calls Unblock. It must equal maxStall there.
	maxClientPause = 2 * time.Second
)

// open starts to open the log of a request that holds its key, so that its Stop and the stream
// route can find the request. awaitOpen waits for the result. Only the first call has an effect.
//
// While a resumed client reads the log, the handler must continue without its own client. open
// therefore extends the detach limit of timer. Both run and timer can be nil.
func (s *resumable) open(ctx context.Context, run Run, timer optional.DetachExtender) {
	if s == nil || s.state != streamWaiting {
		return
	}

	s.state = streamHolding
	s.ctx = ctx
	s.opened = make(chan struct{})
	s.message.Hold(s.TTL)

	leader, shared := run.(optional.ResumableRun)
	if shared && !s.nested {
		leader.WriteAheadAfter(maxClientWait)
	}
	s.Unblock = func() {
		if shared && leader.CatchingUp(maxClientPause) {
			return
		}
		respwriter.UnblockWrites(s.client)
		if shared {
			leader.StopPacing()
		}
	}

	openLog := func() {
		log, err := s.guard.resumer.Open(ctx, s.Stream)
		if err != nil {
			s.openErr = err
			return
		}
		s.log = log

		lastRead := log.LastRead
		extendOuterDetach(ctx, 0, lastRead)
		if timer != nil {
			timer.ExtendDetach(0, lastRead)
		}
	}

	// An application's own Resumer is called on the request's goroutine. A resume.Log opens in the
	// background, so that it shares a round trip with the claim and the reservation.
	isCustomResumer := stops.Of(s.guard.resumer) == nil
	if isCustomResumer {
		defer close(s.opened)
		openLog()
		return
	}
	go func() {
		defer close(s.opened)
		defer func() { s.panicked = recover() }() // A type that embeds the Log can override Open.
		openLog()
	}()
}

// awaitOpen waits for the log. An outage does not reject the request.
func (s *resumable) awaitOpen(ctx context.Context) error {
	if s == nil {
		return nil
	}
	<-s.opened
	switch {
	case s.panicked != nil:
		panic(s.panicked)
	case ctx.Err() != nil:
		return denyCancelled(ctx)
	case s.log == nil:
		s.guard.problems.Report(ctx, notLogged, s.openErr)
	}
	return nil
}

// checkStop rejects a request whose Stop was stored before open. Any later Stop finds the request
// as the holder. claimed reports whether the request has claimed its record.
func (s *resumable) checkStop(ctx context.Context, claimed bool) error {
	if !s.named() {
		return nil
	}

	err := s.message.Checked(ctx)
	if err != nil && claimed { // The store has accepted the claim, so the outage can be short.
		_, err = s.outageWait.Retry(ctx, outage.ReadLog, func() (any, error) { return nil, s.message.Check(ctx) })
	}

	switch {
	case s.stopped():
		return lock.ErrInterrupted
	case ctx.Err() != nil:
		return denyCancelled(ctx)
	case err != nil:
		s.guard.problems.Report(ctx, stopUnchecked, err)
	}
	return nil
}

// attach prepares the log for the handler, after awaitOpen. It returns a writer that hides a failed
// connection of w until ctx ends. A leader needs that writer too, because a private response
// bypasses the Sharer.
func (s *resumable) attach(ctx context.Context, w http.ResponseWriter) http.ResponseWriter {
	if s == nil {
		return w
	}
	s.message.MarkRunning()
	if s.log == nil {
		return w
	}

	s.state = streamLogging
	modelapi.TapFrom(s.ctx).DisableProxyBuffering()
	s.writer, w = detach.NewWriter(ctx, w)
	return w
}

// logging reports whether the handler writes to the log.
func (s *resumable) logging() bool { return s != nil && s.state == streamLogging }

// finish ends the log and the registration for Stops, if possible in the background. ctx is the
// handler's context, and cause is the cause for [Claim.End].
func (s *resumable) finish(ctx context.Context, cause error, out *outcome) {
	if s == nil {
		return
	}
	s.message.End()
	if s.state != streamLogging {
		return
	}

	failure := streamFailure(ctx, cause, out.denial)
	if log, ok := s.log.(optional.LogFinisher); ok {
		s.state = streamFinishing
		log.Finish(failure)
	} else {
		s.endLog(failure)
	}
	out.mustAbort = out.mustAbort || s.writer.Unsent()
}

// streamFailure returns the error for the readers of a log, or nil if the response is complete.
func streamFailure(ctx context.Context, cause error, denial *Denial) error {
	switch stopped := context.Cause(ctx); {
	case denial != nil && errors.Is(cause, ErrFailed): // a quota has rejected the handler's model call
		return &DeniedError{*denial}
	case cause == nil, errors.Is(cause, ErrNotShared), errors.Is(cause, ErrFailed):
		return nil
	case errors.Is(cause, ErrRunFailed) && reasonFor(stopped) == "" && !errors.Is(stopped, detach.ErrExpired):
		return deny(Failed, "the request that produced the stream failed", cause)
	default: // includes a cancelled handler that aborts with a panic, as httputil.ReverseProxy does
		return deny(cmp.Or(reasonFor(stopped), Interrupted), "", cause)
	}
}

// close undoes open and waits for the store. It must run before the key is released. If the handler
// has not run, clients of the stream route get the denial of out.
func (s *resumable) close(out *outcome) {
	if s == nil || s.state == streamWaiting {
		return
	}

	s.message.End()
	defer s.message.Wait()
	<-s.opened

	switch {
	case s.log == nil, s.state == streamEnded:
		s.state = streamEnded
	case s.state == streamHolding:
		var failure error
		if out.denial != nil {
			failure = &DeniedError{*out.denial}
		}
		s.log.Writer(closedWriter{}) // A StreamLog can rely on a call of Writer before End.
		s.endLog(failure)
	default:
		s.endLog(nil) // The log already has the handler's result.
	}
}

func (s *resumable) endLog(failure error) {
	s.state = streamEnded
	if err := s.log.End(failure); err != nil {
		s.guard.problems.Report(s.ctx, logLimit, err)
	}
}
