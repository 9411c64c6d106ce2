package respwriter

import "context"

type hijackKey struct{}

// OnHijack returns a context for a handler. When that handler hijacks its connection, its writer
// calls f. Nested guards can call f more than once.
func OnHijack(ctx context.Context, f func()) context.Context {
	return context.WithValue(ctx, hijackKey{}, f)
}

// NoteHijack calls the function that [OnHijack] has stored in a handler's context, if there is one.
func NoteHijack(ctx context.Context) {
	if f, ok := ctx.Value(hijackKey{}).(func()); ok {
		f()
	}
}
