package respwriter

import (
	"cmp"
	"context"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

// internal/leaks has the tests that need a real router.

// A pooledWriter is a wrapper that hides its target, and that can get another one.
type pooledWriter struct{ target http.ResponseWriter }

func (w *pooledWriter) Header() http.Header         { return w.target.Header() }
func (w *pooledWriter) WriteHeader(status int)      { w.target.WriteHeader(status) }
func (w *pooledWriter) Write(p []byte) (int, error) { return w.target.Write(p) }

func (w *pooledWriter) reuse() { w.target = httptest.NewRecorder() }

// borrowOn returns the Loan of w behind http.TimeoutHandler if known is true, and otherwise behind unknown middleware.
func borrowOn(ctx context.Context, protoMajor int, known bool, w http.ResponseWriter) (loan Loan) {
	r := httptest.NewRequestWithContext(context.WithValue(ctx, http.ServerContextKey, new(http.Server)), http.MethodPost, "/", nil)
	r.ProtoMajor = protoMajor
	if !known {
		return Borrow(w, r)
	}

	borrow := http.HandlerFunc(func(http.ResponseWriter, *http.Request) { loan = Borrow(w, r) })
	http.TimeoutHandler(borrow, time.Hour, "").ServeHTTP(httptest.NewRecorder(), r.WithContext(context.Background()))
	return loan
}

func TestLoanEndsOnlyIfItsMiddlewareHasCertainlyReturned(t *testing.T) {
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	expired, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()

	for name, tt := range map[string]struct {
		ctx           context.Context
		protoMajor    int
		known, reused bool
		ended         bool
	}{
		"reused writer":               {ctx: cancelled, reused: true, ended: true},
		"new target during a request": {ctx: t.Context(), reused: true},
		"pool outside known timeout":  {ctx: expired, known: true, reused: true},
		"cancellation":                {ctx: cancelled, known: true},
		"HTTP/3, cancellation":        {ctx: cancelled, protoMajor: 3, known: true, ended: true},
		"HTTP/3, inner deadline":      {ctx: expired, protoMajor: 3, known: true},
		"HTTP/3, unknown middleware":  {ctx: cancelled, protoMajor: 3},
	} {
		w := &pooledWriter{httptest.NewRecorder()}
		loan := borrowOn(tt.ctx, cmp.Or(tt.protoMajor, 1), tt.known, w)
		if tt.reused {
			w.reuse()
		}
		assert.Equal(t, tt.ended, loan.Ended(), name)
	}
}

type lendingAdapter struct {
	http.ResponseWriter
	loan Loan
}

func (a lendingAdapter) Loan() Loan { return a.loan }

func TestLoanOfAnAdapterIsNotReadAgain(t *testing.T) {
	adapter := lendingAdapter{httptest.NewRecorder(), Loan{InRouter: true}}
	assert.Equal(t, adapter.loan, borrowOn(t.Context(), 1, false, adapter))
}

// A hookedWriter calls a function instead of setting a status.
type hookedWriter struct {
	http.ResponseWriter
	writeHeader func(status int)
}

func (w hookedWriter) WriteHeader(status int) { w.writeHeader(status) }

// Middleware can flush when a stream gets its status, and go-zero passes such a flush on.
func TestKnownTimeoutGetsALateFailureButNoLateSuccess(t *testing.T) {
	ctx, disconnect := context.WithCancel(t.Context())
	var statuses []int
	w := hookedWriter{httptest.NewRecorder(), func(status int) { statuses = append(statuses, status) }}
	protected := borrowOn(ctx, 3, true, w).Protect(w)

	disconnect()
	protected.WriteHeader(http.StatusOK)
	protected.WriteHeader(http.StatusBadRequest)
	assert.Equal(t, []int{http.StatusBadRequest}, statuses)
}

func TestPanicOfAWriterIsStoppedOnlyIfTheLoanHasEnded(t *testing.T) {
	for _, status := range []int{http.StatusOK, http.StatusInternalServerError} {
		for _, ends := range []bool{false, true} {
			ctx, disconnect := context.WithCancel(t.Context())
			w := hookedWriter{httptest.NewRecorder(), func(int) {
				if ends {
					disconnect()
				}
				panic("WriteHeader called after Handler finished")
			}}
			protected := borrowOn(ctx, 3, true, w).Protect(w)

			if ends {
				assert.NotPanics(t, func() { protected.WriteHeader(status) }, status)
			} else {
				assert.Panics(t, func() { protected.WriteHeader(status) }, status)
			}
			disconnect()
		}
	}
}

func TestOnlyAProtectedWriterNeedsNoFurtherProtection(t *testing.T) {
	ctx, disconnect := context.WithCancel(t.Context())
	client := httptest.NewRecorder()
	loan := borrowOn(ctx, 3, true, client)
	outerGuard := func(w http.ResponseWriter) http.ResponseWriter { return new(Writer).Wrap(w, nil) }

	behindTimeout := outerGuard(loan.Protect(client))
	assert.True(t, loan.Protect(behindTimeout) == behindTimeout, "the outer guard's record would miss a late response")

	aroundTimeout := loan.Protect(outerGuard(client))
	disconnect()
	_, err := aroundTimeout.Write([]byte("late"))
	assert.ErrorIs(t, err, http.ErrHandlerTimeout)
}

func TestProtectedWriterKnowsThatTheResponseHasBegun(t *testing.T) {
	outer := new(Writer)
	outer.Wrap(httptest.NewRecorder(), nil).WriteHeader(http.StatusAccepted)

	_, progress := Track(borrowOn(t.Context(), 1, false, outer).Protect(outer))
	assert.Equal(t, http.StatusAccepted, progress.Status())
}
