// Package ginctx lets other packages support gin without importing it.
package ginctx

import (
	"context"
	"net/http"
)

// RouteKey is the context key of gin's route. ginlock sets it only if the request's Pattern
// belongs to an outer router.
type RouteKey struct{}

// RequestKey is the context key for which gin's Context returns its request. ginlock sets it
// during initialization. It stays nil in a program without ginlock.
var RequestKey any

// Snapshot converts gin's Context to a context that stays valid after gin has reused the original.
// Like RequestKey, it stays nil in a program without ginlock.
var Snapshot func(context.Context) context.Context

// Value is like ctx.Value. If ctx is or descends from gin's Context, Value also searches the
// context of that request, which gin does only with ContextWithFallback.
func Value(ctx context.Context, key any) any {
	if v := ctx.Value(key); v != nil || RequestKey == nil {
		return v
	}
	return Request(ctx).Value(key)
}

// Request returns the context of gin's request if ctx is or descends from gin's Context, and
// otherwise ctx.
func Request(ctx context.Context) context.Context {
	if r, _ := ctx.Value(RequestKey).(*http.Request); r != nil {
		return r.Context()
	}
	return ctx
}

// Unwrap returns the context of gin's request, with a copy of gin's values, if ctx is gin's Context
// itself. Otherwise it returns ctx. Unlike Request, it keeps a descendant, which can have its own
// deadline and values.
func Unwrap(ctx context.Context) context.Context {
	if _, isGin := ctx.(interface{ FullPath() string }); isGin && Snapshot != nil {
		return Snapshot(ctx)
	}
	return ctx
}

// Route returns gin's route if r comes from ginlock, and r.Pattern otherwise.
func Route(r *http.Request) string {
	if route, ok := r.Context().Value(RouteKey{}).(string); ok {
		return route
	}
	return r.Pattern
}
