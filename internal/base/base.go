// Package base has the small helpers that packages of every group need. It may import only the
// standard library and middleware/lock. A helper belongs here when a second group needs it.
package base

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"reflect"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

// Sleep waits for d. It returns false if ctx is done.
func Sleep(ctx context.Context, d time.Duration) bool { return SleepOrWake(ctx, d, nil) }

// SleepOrWake is like [Sleep], but also returns when it receives from wake.
func SleepOrWake(ctx context.Context, d time.Duration, wake <-chan struct{}) bool {
	select {
	case <-time.After(d):
	case <-wake:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// Jitter returns a random duration from d/2 to d.
func Jitter(d time.Duration) time.Duration { return d/2 + rand.N(d/2+1) }

// IsClosed reports whether ch is closed. Nothing may be sent on ch.
func IsClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

// TrySend sends v, unless ch is full or nil.
func TrySend[T any](ch chan<- T, v T) {
	select {
	case ch <- v:
	default:
	}
}

// Is reports whether err's tree contains an error of type T.
func Is[T error](err error) bool {
	_, ok := errors.AsType[T](err)
	return ok
}

// IsNil reports whether value is nil. It also detects a nil pointer inside an interface, which a
// failed constructor returns.
func IsNil(value any) bool {
	switch v := reflect.ValueOf(value); v.Kind() {
	case reflect.Pointer, reflect.Map, reflect.Slice, reflect.Func, reflect.Chan:
		return v.IsNil()
	}
	return value == nil
}

// Option returns an option that fails with err, the result of validation, or else calls set.
func Option[C any](err error, set func(*C)) func(*C) error {
	return func(config *C) error {
		if err == nil {
			set(config)
		}
		return err
	}
}

// ErrorIf returns a formatted error if invalid is true, and otherwise nil.
func ErrorIf(invalid bool, format string, args ...any) error {
	if invalid {
		return fmt.Errorf(format, args...)
	}
	return nil
}

// Apply calls every option with config, and joins their errors. The error for a nil option starts
// with prefix.
func Apply[C any, Option ~func(*C) error](prefix string, config *C, opts []Option) error {
	errs := make([]error, len(opts))
	for i, opt := range opts {
		if opt == nil {
			errs[i] = fmt.Errorf("%soption %d of %d is nil", prefix, i+1, len(opts))
		} else {
			errs[i] = opt(config)
		}
	}
	return errors.Join(errs...)
}

// Notify calls observer. It logs a panic, which would end the process if it happened
// on a background goroutine.
func Notify(ctx context.Context, observer lock.Observer, e lock.Event) {
	defer func() {
		if p := recover(); p != nil {
			slog.ErrorContext(ctx, "reqlock: an observer panicked", "event", e, "panic", p)
		}
	}()
	observer(ctx, e)
}
