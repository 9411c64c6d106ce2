// Package fasthttpadaptor has the name of fasthttp's adaptor, so that a test can imitate that
// adaptor without a dependency.
package fasthttpadaptor

// Wrap returns a closure that calls serve, as the real adaptor does.
func Wrap(serve func()) func() {
	return func() { serve() }
}
