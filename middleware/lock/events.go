package lock

import (
	"context"
	"time"
)

// An Observer receives events. It is called synchronously and from many goroutines, so it
// must not block and must be safe for concurrent use. Use a type switch, and ignore unknown
// events, because later versions can add more.
type Observer func(context.Context, Event)

// An Event is something that a guard or a Locker reports.
//
// A guard reports [Acquired], [Denied], [Abandoned], [Overran], [Released], [Joined],
// [Replayed], [SlotWaited], [Reserved], [Settled], [Unprotected], [FallbackBegan] and
// [FallbackEnded]. A Locker reports [Lost], [Expired], [BackendFailed], [BackendRecovered] and
// [KeptBack]. Both report [Degraded].
type Event interface{ event() }

type (
	// Acquired reports that a request holds its key.
	Acquired struct {
		Key   string
		Fence uint64
		Wait  time.Duration // time since the request arrived

		Fallback bool // whether the lease comes from the fallback
	}

	// Denied reports that a request was rejected, or that its handler was stopped.
	Denied struct {
		Key    string // empty if the request has no key
		Reason string // a middleware.Reason, such as "busy"
		Wait   time.Duration
		Err    error // the cause, or nil
	}

	// Abandoned reports that a client disconnected while its request was waiting.
	Abandoned struct {
		Key  string
		Wait time.Duration
	}

	// Overran reports that a handler exceeded its time limit and its context was cancelled.
	// The key stays held until the handler returns.
	Overran struct {
		Key   string
		Fence uint64
		Hold  time.Duration // the limit
	}

	// Released reports that a handler has returned and its lease was released.
	Released struct {
		Key   string
		Fence uint64
		Hold  time.Duration // time since Acquired
		Err   error         // the result of Release, such as ErrExpired
	}

	// Joined reports that a request received the response of an equal, concurrent request,
	// or resumed a stream.
	Joined struct {
		Key  string
		Took time.Duration // time from arrival to the end of the response
		Err  error         // the reason why the response was aborted, or nil
	}

	// Replayed reports that a request received a stored response.
	Replayed struct {
		Key  string
		Took time.Duration // time from arrival to the end of the response
		Err  error         // the reason why the response was aborted, or nil
	}

	// SlotWaited reports the end of a request's wait for a slot, even if a slot was free
	// immediately. See middleware.WithSlots.
	SlotWaited struct {
		Key  string
		Pool string // name of the pool
		Wait time.Duration
		Err  error // nil if the request has a slot
	}

	// Reserved reports that quota was reserved for a request.
	Reserved struct {
		Key     string
		Subject string // the owner of the quota, in the first scope with limits
		Tokens  int64  // 0 without a token or cost limit
	}

	// Settled reports that a request's actual usage has replaced its reservation. The usage
	// is zero if the handler did not run.
	Settled struct {
		Key      string
		Subject  string
		Reserved int64 // tokens reserved
		Tokens   int64 // tokens used
		Err      error // the reason why the store is not updated yet, or nil
	}

	// FallbackBegan reports the first request that a guard runs with its fallback during an
	// outage. A failure after a minute without failures counts as a new outage.
	FallbackBegan struct {
		Route    string // the request's Pattern, or its method and path
		Fallback string // "lock.Open", or the package of the fallback Locker
		Err      error  // the primary Locker's error
	}

	// FallbackEnded reports that the primary Locker has served a request, at least a second
	// after its last failure. An idle guard does not report it.
	FallbackEnded struct {
		Route    string // as in FallbackBegan
		Fallback string
		Requests int           // requests that ran with the fallback, except those starting now
		After    time.Duration // time since FallbackBegan
	}

	// Lost reports that a lease ended before its holder released it.
	Lost struct {
		Key   string
		Fence uint64
		Err   error // ErrExpired or ErrStolen
	}

	// Expired reports that the backend removed a lock that nobody released, for example
	// because its holder was killed. One process reports it; on Redis, that needs the option
	// WithExpiryEvents. A holder that is still alive also reports [Lost].
	Expired struct {
		Name string // the lock's name in the backend
	}

	// BackendFailed reports, once per outage, that the backend is unavailable. Err names the
	// server and the reason.
	BackendFailed struct{ Err error }

	// BackendRecovered reports that the backend, or its replacement, responds again.
	BackendRecovered struct {
		Backend string        // the server; can be empty if there is only one
		After   time.Duration // time since BackendFailed
	}

	// KeptBack reports the grace period after a restart of the backend. The backend may have
	// lost its locks, so it grants no free key until the earlier leases have expired.
	// Requests that cannot wait that long are rejected.
	KeptBack struct {
		Backend string        // the server
		For     time.Duration // minimum remaining time
	}

	// Degraded reports a problem in the set-up that limits a feature, such as a command that
	// the backend refuses, or outer middleware that hides the connection. Err describes the
	// problem and the fix. Each problem is reported once, except that foreign data under a
	// lock's key is reported once a minute.
	Degraded struct{ Err error }

	// Unprotected reports each case in which a feature did not work for a request, because of
	// the set-up, a limit or a store. A guard sends [Degraded] before the first case of each cause.
	Unprotected struct {
		Feature string // such as "replay", or "guard" if several features are affected
		Cause   string // a constant, such as "body_consumed"
	}
)

func (Acquired) event()         {}
func (Denied) event()           {}
func (Abandoned) event()        {}
func (Overran) event()          {}
func (Released) event()         {}
func (Joined) event()           {}
func (Replayed) event()         {}
func (SlotWaited) event()       {}
func (Reserved) event()         {}
func (Settled) event()          {}
func (FallbackBegan) event()    {}
func (FallbackEnded) event()    {}
func (Lost) event()             {}
func (Expired) event()          {}
func (BackendFailed) event()    {}
func (BackendRecovered) event() {}
func (KeptBack) event()         {}
func (Degraded) event()         {}
func (Unprotected) event()      {}
