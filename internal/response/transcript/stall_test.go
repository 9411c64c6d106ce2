package transcript_test

import (
	"io"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/guard/memlimit"
	"github.com/reqlock/reqlock/internal/response/blocks"
	"github.com/reqlock/reqlock/internal/response/transcript"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

const (
	stallLimit = 30 * time.Second
	kib        = 1 << 10
)

// writeInBackground writes size bytes and completes tr. The result counts the bytes whose Write has
// returned.
func writeInBackground(tr *transcript.Transcript, size int) (written func() int) {
	var total atomic.Int64
	go func() {
		for range size / kib {
			n, _ := tr.Write(make([]byte, kib))
			total.Add(int64(n))
		}
		tr.Complete(nil)
	}()
	return func() int { return int(total.Load()) }
}

func TestWriterWritesAheadUpToTheLimitAndDropsNoReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const keep, size = 256 * kib, 1024 * kib
		tr := newTranscript(keep)
		tr.WriteAheadAfter(stallLimit)
		ahead, behind := newReader(t, tr), newReader(t, tr)
		written := writeInBackground(tr, size)

		synctest.Wait()
		start, _, err := ahead.Next(t.Context())
		require.NoError(t, err)
		synctest.Sleep(stallLimit - time.Nanosecond)
		assert.Equal(t, len(start)+64*kib, written())

		synctest.Sleep(time.Hour)
		assert.InDelta(t, keep, written(), 2*kib)

		rest := make(chan copied)
		go func() { rest <- read(t.Context(), ahead) }()
		all := read(t.Context(), behind)
		assert.Equal(t, io.EOF, all.err)
		assert.Equal(t, size, len(all.body))
		assert.Equal(t, size-len(start), len((<-rest).body))
	})
}

func TestLargeWriteBeyondTheLimitDropsNoPausedReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const keep = 256 * kib
		tr := newTranscript(keep)
		tr.WriteAheadAfter(stallLimit)
		ahead, behind := newReader(t, tr), newReader(t, tr)
		go func() {
			_, _ = tr.Write(make([]byte, keep*3/4))
			_, _ = tr.Write(make([]byte, keep))
			tr.Complete(nil)
		}()

		for received := 0; received < keep/4; {
			p, _, err := ahead.Next(t.Context())
			require.NoError(t, err)
			received += len(p)
		}
		synctest.Sleep(time.Hour)

		assert.Equal(t, io.EOF, read(t.Context(), behind).err)
	})
}

func TestReaderIsCatchingUpOnlyUntilItPausesAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const maxPause = 2 * time.Second
		tr := newTranscript(256 * kib)
		tr.WriteAheadAfter(stallLimit)
		reader := newReader(t, tr)
		writeInBackground(tr, plenty)

		synctest.Sleep(stallLimit)
		assert.False(t, tr.CatchingUp(maxPause))

		_, _, err := reader.Next(t.Context())
		require.NoError(t, err)
		synctest.Sleep(maxPause - time.Nanosecond)
		assert.True(t, tr.CatchingUp(maxPause))

		synctest.Sleep(time.Nanosecond)
		assert.False(t, tr.CatchingUp(maxPause))
	})
}

func TestSlowerReaderKeepsTheTimeThatTheWriterHasGained(t *testing.T) {
	const keep, size, writeTime = 256 * kib, 512 * kib, 100 * time.Millisecond

	// The writer needs 19 s from the start of the stall to its limit.
	for delay, want := range map[time.Duration]error{19 * time.Second: io.EOF, time.Minute: transcript.ErrBehind} {
		synctest.Test(t, func(t *testing.T) {
			tr := newTranscript(keep)
			tr.WriteAheadAfter(stallLimit)
			first, second := newReader(t, tr), newReader(t, tr)
			go func() {
				for range size / kib {
					time.Sleep(writeTime)
					_, _ = tr.Write(make([]byte, kib))
				}
				tr.Complete(nil)
			}()
			time.Sleep(time.Hour)

			firstResult := make(chan copied)
			go func() { firstResult <- read(t.Context(), first) }()
			time.Sleep(delay)
			assert.Equal(t, want, read(t.Context(), second).err, "after %v", delay)
			assert.Equal(t, size, len((<-firstResult).body))
		})
	}
}

func TestWriterLeavesMemoryForOtherResponsesInAStall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pool := memlimit.Responses.NewPool(plenty / 2)
		tr := transcript.New(blocks.Limit{Bytes: plenty}, pool)
		tr.WriteAheadAfter(stallLimit)
		newReader(t, tr)

		noise := []byte(sitetest.Noise(plenty))
		go func() {
			for piece := range slices.Chunk(noise, kib) {
				_, _ = tr.Write(piece)
			}
			tr.Complete(nil)
		}()

		synctest.Sleep(time.Hour)
		assert.True(t, pool.NearlyFull())
		assert.False(t, pool.Full())
	})
}

func TestSlowReaderStillSetsThePace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tr := newTranscript(plenty)
		tr.WriteAheadAfter(stallLimit)
		slow := newReader(t, tr)
		written := writeInBackground(tr, plenty/2)

		for received := 0; received < plenty/2; {
			synctest.Sleep(stallLimit - time.Second)
			assert.LessOrEqual(t, written(), received+64*kib)

			p, _, err := slow.Next(t.Context())
			require.NoError(t, err)
			received += len(p)
		}
	})
}

func TestWriterThatRenewsItsDeadlineDoesNotWriteAhead(t *testing.T) {
	for deadlines, want := range map[int]int{1: plenty / 2, 2: 64 * kib} {
		synctest.Test(t, func(t *testing.T) {
			tr := newTranscript(plenty)
			tr.WriteAheadAfter(stallLimit)
			newReader(t, tr)
			written := writeInBackground(tr, plenty/2)
			synctest.Wait()

			for range deadlines {
				tr.SetWriteDeadline(time.Now().Add(time.Hour))
			}
			synctest.Sleep(stallLimit)
			assert.Equal(t, want, written(), "%d deadlines", deadlines)
		})
	}
}

func TestWriterThatClearsItsDeadlineWritesAhead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tr := newTranscript(plenty)
		tr.WriteAheadAfter(stallLimit)
		newReader(t, tr)
		tr.SetWriteDeadline(time.Now().Add(time.Hour))
		tr.SetWriteDeadline(time.Time{})

		written := writeInBackground(tr, plenty/2)
		synctest.Sleep(stallLimit)
		assert.Equal(t, plenty/2, written())
	})
}
