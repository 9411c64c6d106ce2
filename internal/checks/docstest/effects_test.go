package docstest_test

import (
	"context"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

// This file counts the effects of a recipe that is cancelled halfway. Its helpers need the fake clock.

// twoWrites is work such as a charge and its record. Its writes are a second apart.
type twoWrites struct{ first, second atomic.Int32 }

func (w *twoWrites) run(ctx context.Context) error {
	w.first.Add(1)
	time.Sleep(time.Second)

	if err := ctx.Err(); err != nil { // as a database driver does
		return err
	}
	w.second.Add(1)
	return nil
}

func (w *twoWrites) runWithResult(ctx context.Context) (int, error) { return 0, w.run(ctx) }

func (w *twoWrites) runUnlessDone(ctx context.Context) error {
	if w.second.Load() > 0 {
		return nil
	}
	return w.run(ctx)
}

func (w *twoWrites) ServeHTTP(_ http.ResponseWriter, r *http.Request) {
	_ = w.runUnlessDone(r.Context())
}

func (w *twoWrites) assertRuns(t *testing.T, want int32) {
	t.Helper()
	assert.Equal(t, want, w.first.Load(), "first writes")
	assert.Equal(t, want, w.second.Load(), "second writes")
}

// cancelledBetweenWrites returns a context that a disconnect or SIGTERM cancels after half a second.
func cancelledBetweenWrites(t *testing.T) context.Context {
	ctx, cancel := context.WithCancel(t.Context())
	time.AfterFunc(time.Second/2, cancel)
	return ctx
}

// disconnectAndRetry serves a request whose client leaves between the writes, and then serves its retry.
func disconnectAndRetry(t *testing.T, handler http.Handler, request string) {
	call(handler, request, sitetest.Context(cancelledBetweenWrites(t)))
	call(handler, request)
}
