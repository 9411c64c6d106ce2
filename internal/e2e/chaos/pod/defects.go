package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"os"
	"sync/atomic"
	"time"

	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
)

// addDefect wraps the product in a deliberate defect, which the checks must find.
func (p *product) addDefect(name string) {
	switch name {
	case "exclusion":
		p.locks = perProcessLocker{p.locks}
	case "fence":
		p.locks = constantFenceLocker{p.locks}
	case "fingerprint":
		p.options = append(p.options, middleware.WithFingerprint(func(*http.Request, []byte) (string, error) {
			return "all requests are equal", nil
		}))
	case "record":
		p.recorder = forgetfulRecorder{p.recorder}
	case "result":
		p.recorder = claimOnlyRecorder{p.recorder}
	case "outcome":
		p.recorder = impatientRecorder{p.recorder}
	case "transport":
		p.provider = http.DefaultClient
	case "shard":
		p.locks = &oneBreakerLocker{Locker: p.locks}
	case "slots":
		p.poolSuffix = fmt.Sprint("@", os.Getpid())
	case "slot-ttl":
		p.slotTTL *= 2
	}
}

// A perProcessLocker does not exclude other processes.
type perProcessLocker struct{ lock.Locker }

func (l perProcessLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	return l.Locker.Acquire(ctx, fmt.Sprint(key, "@", os.Getpid()), o)
}

// A constantFenceLocker gives all leases the same fence.
type constantFenceLocker struct{ lock.Locker }

func (l constantFenceLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	lease, err := l.Locker.Acquire(ctx, key, o)
	if err != nil {
		return nil, err
	}
	return constantFenceLease{lease}, nil
}

type constantFenceLease struct{ lock.Lease }

func (l constantFenceLease) Fence() uint64            { return 1 }
func (l constantFenceLease) Context() context.Context { return lock.NewContext(l.Lease.Context(), l) }

// A oneBreakerLocker rejects all keys for a moment after any shard has failed.
type oneBreakerLocker struct {
	lock.Locker
	open atomic.Bool
}

func (l *oneBreakerLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	if l.open.Load() {
		return nil, lock.ErrUnavailable
	}
	lease, err := l.Locker.Acquire(ctx, key, o)
	if errors.Is(err, lock.ErrUnavailable) && !l.open.Swap(true) {
		time.AfterFunc(time.Second, func() { l.open.Store(false) })
	}
	return lease, err
}

// An impatientRecorder does not wait for the result of a claim without a holder.
type impatientRecorder struct{ middleware.Recorder }

func (i impatientRecorder) Claim(w http.ResponseWriter, r *http.Request, e middleware.Entry, fence uint64) (middleware.Claim, error) {
	claim, err := i.Recorder.Claim(w, r, e, fence)
	if errors.Is(err, middleware.ErrInProgress) {
		err = &middleware.DeniedError{Reason: middleware.OutcomeUnknown}
	}
	return claim, err
}

// A forgetfulRecorder stores each record under a name that no retry will look up.
type forgetfulRecorder struct{ middleware.Recorder }

func (f forgetfulRecorder) Claim(w http.ResponseWriter, r *http.Request, e middleware.Entry, fence uint64) (middleware.Claim, error) {
	e.Name = rand.Text()
	return f.Recorder.Claim(w, r, e, fence)
}

// A claimOnlyRecorder never replaces a claim with the handler's response.
type claimOnlyRecorder struct{ middleware.Recorder }

func (c claimOnlyRecorder) Claim(w http.ResponseWriter, r *http.Request, e middleware.Entry, fence uint64) (middleware.Claim, error) {
	claim, err := c.Recorder.Claim(w, r, e, fence)
	if claim == nil {
		return nil, err
	}
	return endlessClaim{claim}, err
}

type endlessClaim struct{ middleware.Claim }

func (endlessClaim) End(context.Context, error) (unsent bool) { return false }
