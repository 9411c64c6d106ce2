package frames_test

import (
	"io"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/response/frames"
	"github.com/reqlock/reqlock/internal/response/transcript"
	"github.com/reqlock/reqlock/middleware"
)

// No decoder panics, a damaged Broken frame never means success, and a decoded
// head survives another round trip.
func FuzzFrame(f *testing.F) {
	header := http.Header{"Content-Type": {"text/plain"}}
	for _, frame := range []frames.Frame{
		"", frames.Deadline + "1.5s", frames.Last(nil, header), frames.Last(middleware.ErrRunFailed, nil),
		frames.Last(&middleware.DeniedError{Reason: middleware.Busy, Header: header, Err: io.EOF}, nil),
		frames.Encode(frames.Head, &transcript.Head{Status: http.StatusOK, Header: transcript.Diff(nil, header)}),
	} {
		f.Add(string(frame))
	}

	f.Fuzz(func(t *testing.T, data string) {
		frame := frames.Frame(data)
		require.Equal(t, data, string(frame.Kind())+frame.Payload())
		require.Error(t, frame.Err())
		_, _ = frame.Deadline()
		_ = frame.Decode(new(http.Header))

		var head, again transcript.Head
		if frame.Decode(&head) != nil {
			return
		}
		require.NoError(t, frames.Encode(frames.Head, &head).Decode(&again))

		want, got := make(http.Header), make(http.Header)
		head.Header.Apply(want)
		again.Header.Apply(got)
		require.Equal(t, head.Status, again.Status)
		require.Equal(t, want, got)
	})
}
