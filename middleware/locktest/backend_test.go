package locktest_test

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

// A backend is the store that the toys of several processes share.
type backend struct {
	fault   string
	mu      sync.Mutex
	down    bool
	records map[string]*record
	fences  map[string]uint64
	waiting map[string][]*toyLease // waiting calls with an intent, oldest first

	marked map[string]bool      // interrupted keys; only faults use it
	ended  map[string]*toyLease // the last holder of each key; only faults use it
}

type record struct {
	holder      *toyLease
	expires     time.Time
	interrupted bool
}

// lock simulates latency and then locks the mutex. During an outage, it returns an error after a
// timeout and does not hold the mutex.
func (b *backend) lock() error {
	time.Sleep(20 * time.Microsecond)
	b.mu.Lock()
	for b.down {
		b.mu.Unlock()
		time.Sleep(400 * time.Millisecond)
		if b.fault != "a call hangs during an outage" {
			return lock.ErrUnavailable
		}
		b.mu.Lock()
	}
	return nil
}

func (b *backend) setDown(down bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.down = down
}

// live returns the record of a key that is held.
func (b *backend) live(key string) *record {
	r := b.records[key]
	if r != nil && time.Now().After(r.expires) {
		delete(b.records, key)
		return nil
	}
	return r
}

// recordOf returns the record of the lease s, or the reason why s has lost the key.
func (b *backend) recordOf(key string, s *toyLease) (*record, error) {
	r := b.live(key)
	switch {
	case r == nil:
		return nil, lock.ErrExpired
	case r.holder != s:
		return nil, lock.ErrStolen
	}
	return r, nil
}

func (b *backend) ping() error {
	if err := b.lock(); err != nil {
		return err
	}
	b.mu.Unlock()
	return nil
}

func (b *backend) acquire(key string, s *toyLease) error {
	if err := b.lock(); err != nil {
		return err
	}
	defer b.mu.Unlock()

	r := b.live(key)
	if r != nil && b.fault != "a held key is granted again" {
		return lock.ErrBusy
	}

	b.records[key] = &record{holder: s, expires: time.Now().Add(s.ttl), interrupted: b.hasInterrupter(key, s)}
	b.dequeue(key, s)
	if b.fault != "fences repeat" {
		b.fences[key]++
	}
	s.fence = 1 + b.fences[key]
	return nil
}

func (b *backend) extend(key string, s *toyLease) (interrupted bool, err error) {
	if err := b.lock(); err != nil {
		return false, err
	}
	defer b.mu.Unlock()

	r, err := b.recordOf(key, s)
	switch {
	case b.fault == "renewal reacquires a lost lease" && r == nil:
		b.records[key] = &record{holder: s, expires: time.Now().Add(s.ttl)}
		return false, nil
	case b.fault == "never renews":
		return false, nil
	case b.fault == "a stolen lease continues" && errors.Is(err, lock.ErrStolen):
		return false, nil
	case err != nil:
		return false, err
	}

	r.expires = time.Now().Add(s.ttl)
	return r.interrupted || b.marked[key], nil
}

func (b *backend) release(key string, s *toyLease) error {
	if err := b.lock(); err != nil {
		return err
	}
	defer b.mu.Unlock()

	if b.fault == "Work outlives its lease" && s.intent.work != "" {
		b.ended[key] = s
	}
	_, err := b.recordOf(key, s)
	if err == nil || b.fault == "release deletes the lock of another holder" {
		delete(b.records, key)
	}
	return err
}

func (b *backend) interrupt(key string) (bool, error) {
	if err := b.lock(); err != nil {
		return false, err
	}
	defer b.mu.Unlock()
	r := b.live(key)
	if r != nil {
		r.interrupted = true
		b.marked[key] = b.fault == "an interrupt affects later holders"
	}
	return r != nil, nil
}

func (b *backend) lose(key string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.records, key)
	if b.fault == "fences restart after a loss" {
		delete(b.fences, key)
	}
}

// workIsLocal is allowed if the Fixture sets LocalWork.
const workIsLocal = "Work is compared only within a process"

// An intent describes a call with Work or Interrupt to the backend.
type intent struct {
	work, run string
	interrupt bool
}

// enqueue makes a waiting call visible to all processes. It returns a SameError if another call
// has the same Work.
func (b *backend) enqueue(key string, s *toyLease, o lock.Options) error {
	if o.Work == "" && !o.Interrupt && b.fault != "empty Work counts as equal" {
		return nil
	}
	if b.fault == "SameError is late for a call with Wait" {
		defer func() { time.Sleep(min(o.Wait, 3*time.Second)) }()
	}

	if err := b.lock(); err != nil {
		return err
	}
	defer b.mu.Unlock()

	s.intent = intent{o.Work, fmt.Sprintf("%p", s), o.Interrupt}
	if b.fault == "a holder with equal Work is interrupted" {
		b.interruptHolder(key, s, o)
	}

	if run := b.sameRun(key, s, o); run != "" {
		if b.fault == "SameError.Run changes" {
			run = s.intent.run
		}
		if b.fault == "a call stays queued after SameError" {
			b.waiting[key] = append(b.waiting[key], s)
		}
		return &lock.SameError{Run: run}
	}

	if b.fault == "comparing Work and queueing are not atomic" && o.Work != "" {
		b.mu.Unlock()
		time.Sleep(time.Millisecond)
		b.mu.Lock()
	}

	if o.Wait > 0 {
		b.waiting[key] = append(b.waiting[key], s)
	}
	b.interruptHolder(key, s, o)
	return nil
}

// sameRun returns the run of a holder or waiter with the same Work, or "".
func (b *backend) sameRun(key string, s *toyLease, o lock.Options) string {
	if b.fault == "Work is ignored" || o.Work == "" && b.fault != "empty Work counts as equal" {
		return ""
	}

	ahead := b.waiting[key]
	if b.fault == "the Work of waiters is ignored" {
		ahead = nil
	}
	if r := b.live(key); r != nil {
		ahead = slices.Concat([]*toyLease{r.holder}, ahead)
	}
	if ended := b.ended[key]; ended != nil {
		ahead = append(slices.Clip(ahead), ended)
	}

	for _, other := range ahead {
		excepted := slices.Contains(o.Except, other.intent.run) || slices.Contains(o.Except, lock.AnyRun)
		switch b.fault {
		case "Except is ignored":
			excepted = false
		case "Except exempts all runs":
			excepted = len(o.Except) > 0
		}

		equal := other.intent.work == o.Work || b.fault == "different Work counts as equal" && other.intent.work != ""
		if b.fault == workIsLocal && other.toy != s.toy {
			continue
		}
		if equal && !excepted {
			return other.intent.run
		}
	}
	return ""
}

// interruptHolder marks the holder's record if o asks for an interrupt.
func (b *backend) interruptHolder(key string, s *toyLease, o lock.Options) {
	r := b.live(key)
	switch {
	case !o.Interrupt || r == nil:
	case o.Work != "" && o.Work == r.holder.intent.work && b.fault != "a holder with equal Work is interrupted":
	case o.Wait == 0 && b.fault != "a try interrupts":
	case b.fault == "Options.Interrupt is ignored":
	case b.fault == "Options.Interrupt stays in its process" && r.holder.toy != s.toy:
	case b.fault == "Options.Interrupt frees the key":
		r.interrupted = true
		time.AfterFunc(300*time.Millisecond, func() { b.lose(key) })
	default:
		r.interrupted = true
		b.marked[key] = b.fault == "an interrupt affects later holders"
	}
}

// hasInterrupter reports whether a waiting call interrupts the new holder of key.
func (b *backend) hasInterrupter(key string, holder *toyLease) bool {
	for _, s := range b.waiting[key] {
		switch {
		case s == holder && b.fault != "Options.Interrupt affects its own lease":
		case s.intent.interrupt && b.fault != "Options.Interrupt affects only the first holder" && b.fault != "Options.Interrupt is ignored":
			if b.fault != "Options.Interrupt stays in its process" || s.toy == holder.toy {
				return true
			}
		}
	}
	return false
}

func (b *backend) dequeue(key string, s *toyLease) {
	b.waiting[key] = slices.DeleteFunc(b.waiting[key], func(other *toyLease) bool { return other == s })
}

// abandon removes a call that has not got the key.
func (b *backend) abandon(key string, s *toyLease) {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch b.fault {
	case "Options.Interrupt outlives its wait", "Work outlives its wait":
		return
	}
	b.dequeue(key, s)
}
