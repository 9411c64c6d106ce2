package transcript_test

import (
	"context"
	"errors"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/response/transcript"
)

// A recording holds a handler's ResponseWriter and the transcript behind it.
type recording struct {
	transcript *transcript.Transcript
	recorder   *transcript.Recorder
	w          http.ResponseWriter
	leave      context.CancelCauseFunc // cancels the client's context
	end        context.CancelCauseFunc // cancels the handler's context
	refused    []error
}

var errRefused = errors.New("refused")

// record returns a recording that refuses to share a response with the header X-Private.
func record(t *testing.T, w http.ResponseWriter) *recording {
	r := &recording{transcript: newTranscript(plenty)}
	client, leave := context.WithCancelCause(t.Context())
	run, end := context.WithCancelCause(t.Context())
	r.leave, r.end = leave, end

	r.recorder, r.w = transcript.NewRecorder(w, transcript.Recording{
		Transcript: r.transcript,
		Reader:     newReader(t, r.transcript),
		Client:     client,
		Unsent:     leave,
		Run:        run,
		Accept: func(h transcript.Head, header http.Header) error {
			assert.Equal(t, header["X-Private"], h.Header.Values("X-Private"))
			if len(h.Header.Values("X-Private")) > 0 {
				return errRefused
			}
			return nil
		},
		Refused: func(err error) {
			r.refused = append(r.refused, err)
			r.transcript.Break(err)
		},
	})
	return r
}

// copyTo returns the response of a follower whose outer middleware has set the header h.
func (r *recording) copyTo(t *testing.T, h http.Header) (*httptest.ResponseRecorder, error) {
	w := httptest.NewRecorder()
	maps.Copy(w.Header(), h)

	reader := newReader(t, r.transcript)
	head, err := reader.Head(t.Context())
	if err != nil {
		return w, err
	}

	head.Header.Apply(w.Header())
	w.WriteHeader(head.Status)
	return w, transcript.Send(t.Context(), w, reader)
}

func TestRecorderKeepsTheResponse(t *testing.T) {
	own := httptest.NewRecorder()
	own.Header().Set("X-Request-Id", "1")
	own.Header().Set("Vary", "Origin")
	own.Header().Set("X-Outer", "outer")
	r := record(t, own)

	h := r.w.Header()
	h.Set("X-Handler", "a")
	h.Add("Vary", "Accept")
	h.Del("X-Outer")
	h.Set("Connection", "close")
	h.Set("Trailer", "X-Sum")
	r.w.WriteHeader(http.StatusCreated)
	r.w.WriteHeader(http.StatusTeapot)
	h.Set("X-Handler", "too late")

	n, err := io.WriteString(r.w, "some ")
	require.NoError(t, err)
	require.Equal(t, 5, n)
	require.NoError(t, http.NewResponseController(r.w).Flush())
	m, err := r.w.(io.StringWriter).WriteString("text")
	require.NoError(t, err)
	require.Equal(t, 4, m)

	h.Set("X-Sum", "9")
	h.Set(http.TrailerPrefix+"X-Also", "b")
	require.NoError(t, r.recorder.Finish(nil))
	require.Empty(t, r.refused)

	other, err := r.copyTo(t, http.Header{"X-Request-Id": {"2"}, "Vary": {"Cookie"}, "X-Outer": {"outer"}})
	require.NoError(t, err)
	want := http.Header{"X-Handler": {"a"}, "Vary": {"Origin", "Accept"}, "X-Request-Id": {"1"}, "Connection": {"close"}, "Trailer": {"X-Sum"}}
	assert.Equal(t, want, own.Result().Header)
	want = http.Header{"X-Handler": {"a"}, "Vary": {"Cookie", "Accept"}, "X-Request-Id": {"2"}, "Trailer": {"X-Sum"}}
	assert.Equal(t, want, other.Result().Header)

	for _, w := range []*httptest.ResponseRecorder{own, other} {
		assert.Equal(t, http.StatusCreated, w.Code)
		assert.Equal(t, "some text", w.Body.String())
		assert.True(t, w.Flushed)
		assert.Equal(t, http.Header{"X-Sum": {"9"}, "X-Also": {"b"}}, w.Result().Trailer)
	}
}

func TestRefusedResponseGoesDirectlyToTheLeader(t *testing.T) {
	own := httptest.NewRecorder()
	r := record(t, own)

	r.w.Header().Set("X-Private", "yes")
	_, err := io.WriteString(r.w, "some ")
	require.NoError(t, err)
	require.Equal(t, []error{errRefused}, r.refused)
	require.Equal(t, "some ", own.Body.String(), "the write must not be buffered")

	require.NoError(t, http.NewResponseController(r.w).Flush())
	_, err = io.Copy(r.w, strings.NewReader("text"))
	require.NoError(t, err)
	require.NoError(t, r.recorder.Finish(nil))
	assert.Equal(t, "some text", own.Body.String())
	assert.Equal(t, "yes", own.Result().Header.Get("X-Private"))

	_, err = r.copyTo(t, nil)
	require.Equal(t, errRefused, err)
}

func TestRecorderOfAHandlerThatWritesNothing(t *testing.T) {
	tests := []struct {
		name  string
		cause error
	}{{"complete", nil}, {"aborted", errCut}}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			own := httptest.NewRecorder()
			r := record(t, own)

			r.w.Header().Set("X-Handler", "a")
			require.NoError(t, r.recorder.Finish(tt.cause))
			require.Equal(t, "a", own.Header().Get("X-Handler"), "outer middleware must see the header")

			other, err := r.copyTo(t, nil)
			require.Equal(t, tt.cause, err)
			if tt.cause == nil {
				require.Equal(t, http.StatusOK, other.Code)
				require.Equal(t, http.Header{"X-Handler": {"a"}}, other.Result().Header)
			}
		})
	}
}

func TestRecorderRejectsABodyAfter204Or304(t *testing.T) {
	for _, status := range []int{http.StatusNoContent, http.StatusNotModified} {
		own := httptest.NewRecorder()
		r := record(t, own)
		r.w.WriteHeader(status)

		n, err := io.WriteString(r.w, "body")
		require.ErrorIs(t, err, http.ErrBodyNotAllowed)
		require.Zero(t, n)

		require.NoError(t, r.recorder.Finish(nil))
		other, err := r.copyTo(t, nil)
		require.NoError(t, err)
		require.Equal(t, status, other.Code)
		require.Empty(t, other.Body)
	}
}

func TestWritesSucceedAfterTheLeaderLeavesUntilTheRunEnds(t *testing.T) {
	own := httptest.NewRecorder()
	r := record(t, own)

	r.leave(errCut)
	_, err := io.WriteString(r.w, "text")
	require.NoError(t, err)

	r.end(errRefused)
	_, err = io.WriteString(r.w, "more")
	require.Equal(t, errRefused, err)
	require.Equal(t, errRefused, http.NewResponseController(r.w).Flush())

	require.Equal(t, errCut, r.recorder.Finish(nil))
	other, err := r.copyTo(t, nil)
	require.NoError(t, err)
	require.Equal(t, "text", other.Body.String())
}

type failing struct{ *httptest.ResponseRecorder }

func (failing) Write([]byte) (int, error) { panic("broken") }

// The caller of Finish can recover from the panic, but the goroutine that sends cannot.
func TestPanicOfTheClientsWriterReachesFinish(t *testing.T) {
	r := record(t, failing{httptest.NewRecorder()})
	_, err := io.WriteString(r.w, "text")
	require.NoError(t, err)
	require.PanicsWithValue(t, "broken", func() { _ = r.recorder.Finish(nil) })
}

// bare implements only http.ResponseWriter, and discards the response.
type bare struct{}

func (bare) Header() http.Header         { return http.Header{} }
func (bare) Write(p []byte) (int, error) { return len(p), nil }
func (bare) WriteHeader(int)             {}

type unwraps struct {
	bare
	inner http.ResponseWriter
}

func (u unwraps) Unwrap() http.ResponseWriter { return u.inner }

func TestWritesThroughUnwrapAreRecorded(t *testing.T) {
	own := httptest.NewRecorder()
	r := record(t, unwraps{inner: own})
	below := r.w.(interface{ Unwrap() http.ResponseWriter }).Unwrap()
	_, err := below.Write([]byte("text"))
	require.NoError(t, err)
	require.NoError(t, http.NewResponseController(r.w).Flush())
	require.NoError(t, r.recorder.Finish(nil))
	other, err := r.copyTo(t, nil)
	require.NoError(t, err)
	require.Equal(t, "text", other.Body.String())
	require.True(t, other.Flushed)
}

func TestChangesApplyAndFilter(t *testing.T) {
	set, added, deleted := http.Header{"A": {"1", "2"}, "X-B": nil}, http.Header{"C": {"3"}}, []string{"D", "X-E"}
	c := transcript.ChangesOf(set, added, deleted)
	gotSet, gotAdded, gotDeleted := c.Parts()
	require.Equal(t, set, gotSet)
	require.Equal(t, added, gotAdded)
	require.Equal(t, deleted, gotDeleted)

	h := http.Header{"A": {"0"}, "C": {"0"}, "D": {"0"}, "F": {"0"}}
	c.Apply(h)
	require.Equal(t, http.Header{"A": {"1", "2"}, "X-B": nil, "C": {"0", "3"}, "F": {"0"}}, h)

	set, added, deleted = c.Without(func(name string) bool { return strings.HasPrefix(name, "X-") || name == "C" }).Parts()
	require.Equal(t, http.Header{"A": {"1", "2"}}, set)
	require.Empty(t, added)
	require.Equal(t, []string{"D"}, deleted)
}

func TestConnectionHeadersAreNotApplied(t *testing.T) {
	for _, name := range []string{"Connection", "Proxy-Connection", "Keep-Alive", "Te", "Transfer-Encoding", "Upgrade"} {
		require.True(t, transcript.OfConnection(name), name)
		h := http.Header{}
		transcript.ChangesOf(http.Header{name: {"1"}}, http.Header{name: {"2"}}, nil).Apply(h)
		require.Empty(t, h)
	}
	for _, name := range []string{"Trailer", "Content-Length", "X-Te"} {
		require.False(t, transcript.OfConnection(name), name)
	}
}
