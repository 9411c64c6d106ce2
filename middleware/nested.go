package middleware

import (
	"context"
	"reflect"

	"github.com/reqlock/reqlock/internal/outage"
	"github.com/reqlock/reqlock/middleware/lock"
)

// A scope is the context with which a guard acquires its key. The handler's context
// descends from it, so inner guards can find what the outer guards hold.
type scope struct {
	context.Context
	guard  *Guard
	key    string
	lease  lock.Lease // nil unless this guard has acquired the key
	shared bool       // whether the response goes through a Sharer
	outage outage.Policy
}

type scopeKey struct{}

func (s *scope) Value(key any) any {
	switch key.(type) {
	case scopeKey:
		return s
	case outage.ContextKey:
		return &s.outage
	}
	return featureContext{s.Context, s.guard}.Value(key)
}

// findScope returns the innermost scope in ctx that matches, or nil.
func findScope(ctx context.Context, matches func(*scope) bool) *scope {
	s, _ := ctx.Value(scopeKey{}).(*scope)
	for s != nil && !matches(s) {
		s, _ = s.Context.Value(scopeKey{}).(*scope)
	}
	return s
}

// outerLease returns the valid lease of an outer guard with the same Locker and key,
// or nil. A request that acquired that key again would wait for itself.
func (g *Guard) outerLease(ctx context.Context, key string) lock.Lease {
	holdsKey := func(s *scope) bool {
		return s.key == key && (s.guard == g || same(s.guard.locks, g.locks)) && s.lease != nil && s.lease.Context().Err() == nil
	}
	if s := findScope(ctx, holdsKey); s != nil {
		return s.lease
	}
	return nil
}

// mayJoin reports whether g can share responses. It cannot inside a shared response.
// It also cannot inside a guard with the same Sharer, because the request could then
// follow a leader that waits for the outer guard's key.
func (g *Guard) mayJoin(ctx context.Context) bool {
	return g.sharer != nil && findScope(ctx, func(s *scope) bool { return s.shared || same(s.guard.sharer, g.sharer) }) == nil
}

// mayLog reports whether g makes responses resumable. An outer guard may already do that.
func (g *Guard) mayLog(ctx context.Context) bool {
	return g.resumer != nil && findScope(ctx, func(s *scope) bool { return s.guard.resumer != nil }) == nil
}

// inShared reports whether a Sharer delivers the response that is written under ctx.
func inShared(ctx context.Context) bool {
	return findScope(ctx, func(s *scope) bool { return s.shared }) != nil
}

// chargedByOuter reports whether an outer guard has the same Budget.
func (g *Guard) chargedByOuter(ctx context.Context) bool {
	return findScope(ctx, func(s *scope) bool { return same(s.guard.budget, g.budget) }) != nil
}

// same is like ==, but returns false for nil and for values that are not comparable.
func same(a, b any) bool { return a != nil && reflect.ValueOf(a).Comparable() && a == b }
