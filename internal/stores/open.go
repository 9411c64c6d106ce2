package stores

import (
	"errors"
	"fmt"
	"reflect"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/stores/slotpool"
	"github.com/reqlock/reqlock/middleware/lock"
)

var (
	// ErrNilLocker is the error for a Locker that is nil or a nil pointer.
	ErrNilLocker = errors.New("the Locker is nil")

	// ErrMissing means that a Locker cannot supply the store of a feature.
	ErrMissing = errors.New("has no store")
)

// Missing returns an [ErrMissing] that names the Lockers which can store the given things.
func Missing(l lock.Locker, things, lockers string) error {
	subject := fmt.Sprintf("this %T", l)
	if _, isNil := l.(*nilLocker); isNil {
		subject = "a nil Locker"
	}
	return fmt.Errorf("%s %w for %s: pass a Locker from %s", subject, ErrMissing, things, lockers)
}

// Open returns the stores of l. Every call returns the same stores.
func Open(l lock.Locker) (Set, error) {
	if base.IsNil(l) {
		return Set{}, ErrNilLocker
	}
	p, ok := l.(provider)
	if !ok {
		return Set{}, nil
	}

	s := p.source()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return Set{}, fmt.Errorf("the %T is closed", l)
	}

	if s.open != nil {
		set, err := s.open()
		if err != nil {
			return Set{}, err
		}
		s.set = set
		s.open = nil
	}
	return s.set, nil
}

// OpenSlots returns the pools in the store of l.
func OpenSlots(l lock.Locker) (*slotpool.Registry, error) {
	set, err := Open(l)
	switch {
	case err != nil:
		return nil, err
	case KindOf(l) == Memory:
		return InMemory(l, new(slotpool.Registry)), nil
	case set.Slots == nil:
		return nil, Missing(l, "slots", "redislock.New, redsynclock.New or memlock.New; the guard can keep its own Locker")
	}
	return set.Slots, nil
}

// OrMemory returns l. If l is nil or a nil pointer, it returns a value for [Open] and [InMemory] that has
// its own stores in memory, and cannot lock.
func OrMemory(l lock.Locker) lock.Locker {
	if base.IsNil(l) {
		return new(nilLocker)
	}
	return l
}

type nilLocker struct {
	lock.Locker
	Provider
}

// InMemory returns the store of type T that belongs to l, which must have the kind Memory. The
// first call for a type keeps created as that store.
func InMemory[T any](l lock.Locker, created T) T {
	store, _ := l.(provider).source().memory.LoadOrStore(reflect.TypeFor[T](), created)
	return store.(T)
}
