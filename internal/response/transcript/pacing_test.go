package transcript_test

import (
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/response/transcript"
)

const (
	stallLimit = 30 * time.Second
	kib        = 1 << 10
)

// writeInBackground writes size bytes and completes tr. The result points to the number of bytes
// whose Write has returned.
func writeInBackground(tr *transcript.Transcript, size int) (written *int) {
	written = new(int)
	go func() {
		for *written < size {
			n, _ := tr.Write(make([]byte, kib))
			*written += n
		}
		tr.Complete(nil)
	}()
	return written
}

func sleepAndWait(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func TestWriterPassesPausedReadersUpToTheLimitAndDropsNone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const keep, size = 256 * kib, 1024 * kib
		tr := newTranscript(keep)
		tr.WriteAheadAfter(stallLimit)
		ahead, behind := newReader(t, tr), newReader(t, tr)
		written := writeInBackground(tr, size)

		synctest.Wait()
		start, _, err := ahead.Next(t.Context())
		require.NoError(t, err)
		sleepAndWait(stallLimit - time.Nanosecond)
		assert.Equal(t, len(start)+64*kib, *written)

		sleepAndWait(time.Hour)
		assert.InDelta(t, keep, *written, 2*kib)

		rest := make(chan copied)
		go func() { rest <- read(t.Context(), ahead) }()
		all := read(t.Context(), behind)
		assert.Equal(t, io.EOF, all.err)
		assert.Equal(t, size, len(all.body))
		assert.Equal(t, size-len(start), len((<-rest).body))
	})
}

func TestSlowReaderStillSetsThePace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tr := newTranscript(plenty)
		tr.WriteAheadAfter(stallLimit)
		slow := newReader(t, tr)
		written := writeInBackground(tr, plenty/2)

		for received := 0; received < plenty/2; {
			sleepAndWait(stallLimit - time.Second)
			assert.LessOrEqual(t, *written, received+64*kib)

			p, _, err := slow.Next(t.Context())
			require.NoError(t, err)
			received += len(p)
		}
	})
}

func TestWriterThatRenewsItsDeadlinePassesNoReader(t *testing.T) {
	for deadlines, want := range map[int]int{1: plenty / 2, 2: 64 * kib} {
		synctest.Test(t, func(t *testing.T) {
			tr := newTranscript(plenty)
			tr.WriteAheadAfter(stallLimit)
			newReader(t, tr)
			for range deadlines {
				tr.SetWriteDeadline(time.Now().Add(time.Hour))
			}

			written := writeInBackground(tr, plenty/2)
			sleepAndWait(stallLimit)
			assert.Equal(t, want, *written, "%d deadlines", deadlines)
		})
	}
}
