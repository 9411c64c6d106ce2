package join

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/reqlock/reqlock/internal/respwriter"
	"github.com/reqlock/reqlock/internal/transcript"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
)

// lead has the handler's response written to w, and to whoever joins, unless another
// process has a run to follow.
func (v *viewer) lead(w http.ResponseWriter, r *http.Request, c middleware.Call) (led bool, err error) {
	run := v.run
	for {
		err := v.record(w, r, c.Lead)
		same, ok := v.same(err)
		if !ok {
			return true, err
		}
		if f := run.elsewhere(r.Context(), c, same); f != nil {
			v.close()
			defer f.close()
			return false, f.follow(w, c)
		}
		run.except = append(run.except, same)
	}
}

// same finds what a Lead returns where another process is to be followed.
func (v *viewer) same(err error) (run string, ok bool) {
	if v.run.of.others == nil {
		return "", false
	}
	same, ok := errors.AsType[*lock.SameError](err)
	if !ok {
		return "", false
	}
	return same.Run, true
}

// record has lead write a response.
func (v *viewer) record(w http.ResponseWriter, r *http.Request, lead func(http.ResponseWriter, *http.Request, middleware.Run) error) (err error) {
	run, ctx := v.run, r.Context()
	defer v.leaveWithContext()()
	defer context.AfterFunc(ctx, func() {
		if cause := context.Cause(ctx); clientLeft(cause) {
			v.leave(cause)
		} else {
			run.stop(cause)
		}
	})()
	recorder, record := transcript.NewRecorder(w, transcript.Recording{
		Transcript: run.transcript,
		Reader:     v.reader,
		Client:     v.ctx,
		Unsent:     v.cancel,
		Run:        run.context,
		Accept:     run.of.accept,
		Refused:    func(error) { run.end(middleware.ErrNotShared) },
	})
	cause := middleware.ErrRunFailed // unless lead returns
	defer func() {
		if _, ok := v.same(err); ok {
			return // it has written nothing, and may be called again
		}
		run.returned()
		unsent := recorder.Finish(cause)
		if unsent == nil || errors.Is(cause, middleware.ErrBrokenOff) { // In the second case, the guard aborts.
			return
		}
		respwriter.Abort(w, r)
		if cause == nil {
			err = fmt.Errorf("%w: %w", middleware.ErrBrokenOff, unsent)
		}
	}()
	err = lead(record, r.WithContext(run.context), run)
	run.cut.Store(run.context.Err() != nil)
	cause = err
	return err
}

// clientLeft tells that from a deadline of a middleware, and from a server that ends its
// requests: net/http gives no cause.
func clientLeft(cause error) bool { return cause == context.Canceled }

// accept decides what is for others.
func (s *Sharer) accept(h transcript.Head, header http.Header) error {
	if transcript.Personal(h.Header, header) || !s.private && transcript.Private(header) {
		return middleware.ErrNotShared
	}
	return nil
}
