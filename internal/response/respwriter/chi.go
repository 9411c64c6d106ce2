package respwriter

import (
	"context"
	"reflect"
)

// A chiRoute is a private copy of chi's routing context, which has the URL's parameters. chi pools the
// original, so a handler that outlives timeout middleware would read those of another user.
type chiRoute struct {
	key            any
	original, copy chiContext
}

type chiContext interface{ RoutePattern() string }

// Lend returns the context for the handler.
func (l *Loan) Lend(ctx context.Context) context.Context {
	if l.route == nil {
		return ctx
	}
	return context.WithValue(ctx, l.route.key, l.route.copy)
}

// TakeBack shows outer middleware the pattern that a subrouter has matched, unless the request has ended.
func (l *Loan) TakeBack() {
	route := l.route
	if route == nil || l.ctx.Err() != nil {
		return
	}
	if route.copy.RoutePattern() != route.original.RoutePattern() {
		reflect.ValueOf(route.original).Elem().Set(reflect.ValueOf(route.copy).Elem())
	}
}

// copyChiRoute returns nil if ctx has no routing context, or if chi has taken that context from its pool
// on the goroutine of s. It also does so if ctx has ended, because chi can be resetting the original.
func copyChiRoute(ctx context.Context, s stack) *chiRoute {
	routed, key := findChiContext(ctx)
	if routed == nil || ctx.Err() != nil {
		return nil
	}
	original, _ := routed.Value(key).(chiContext)
	fields := reflect.Indirect(reflect.ValueOf(original))
	if fields.Kind() != reflect.Struct {
		return nil // A subrequest hides the context, so that chi routes it again.
	}

	// s.callsChi alone can also mean a subrouter behind the middleware.
	patterns := fields.FieldByName("RoutePatterns")
	routedHere := patterns.Kind() == reflect.Slice && patterns.Len() <= s.chiRoutings
	noTimeoutSince := routed.Done() == ctx.Done()
	if s.callsChi && routedHere && noTimeoutSince {
		return nil
	}

	route := reflect.New(fields.Type())
	route.Elem().Set(fields)
	cloneSlices(route.Elem())
	return &chiRoute{key: key, original: original, copy: route.Interface().(chiContext)}
}

// findChiContext returns the nearest ancestor of ctx that has chi's key, and that key. Only an import of
// chi would give it the key without a search.
func findChiContext(ctx context.Context) (routed context.Context, key any) {
	for v := reflect.Indirect(reflect.ValueOf(ctx)); v.Kind() == reflect.Struct; v = parentContext(v) {
		if v.Type().String() != "context.valueCtx" {
			continue
		}
		key := writable(v.FieldByName("key")).Interface()
		if reflect.TypeOf(key).String() == "*chi.contextKey" {
			return writable(v).Addr().Interface().(context.Context), key
		}
	}
	return nil, nil
}

// parentContext returns the struct of the first context in v, or the zero Value.
func parentContext(v reflect.Value) reflect.Value {
	for i := range v.NumField() {
		switch f := v.Field(i); {
		case f.Type() == reflect.TypeFor[context.Context]():
			return reflect.Indirect(f.Elem())
		case f.Kind() == reflect.Struct && v.Type().Field(i).Anonymous: // as in the context of WithTimeout
			return f
		}
	}
	return reflect.Value{}
}

// cloneSlices gives each slice in the struct v its own array.
func cloneSlices(v reflect.Value) {
	for i := range v.NumField() {
		switch f := writable(v.Field(i)); f.Kind() {
		case reflect.Struct:
			cloneSlices(f)
		case reflect.Slice:
			f.Set(reflect.AppendSlice(reflect.Zero(f.Type()), f))
		}
	}
}

// writable returns a private field as if it were exported.
func writable(field reflect.Value) reflect.Value {
	return reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Elem()
}
