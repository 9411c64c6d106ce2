package pending

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

var errDown = errors.New("down")

// add adds a write that fails for the given time, and returns the channel of its result.
func add(q *Queue, size int, failFor time.Duration) <-chan error {
	start, done := time.Now(), make(chan error, 1)
	q.Add(Write{Size: size, Done: func(err error) { done <- err }, Try: func() error {
		if time.Since(start) < failFor {
			return errDown
		}
		return nil
	}})
	return done
}

func TestFailingWriteIsGivenUpAndBlocksNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var q Queue
		start := time.Now()
		failing, other := add(&q, maxBatchBytes, time.Hour), add(&q, 1, time.Minute)
		require.NoError(t, <-other)
		require.WithinDuration(t, start.Add(time.Minute), time.Now(), 2*maxPause)
		err := <-failing
		require.ErrorIs(t, err, errDown)
		require.ErrorIs(t, err, errStore, "the error must name the remedy")
		require.WithinDuration(t, start.Add(retryTime), time.Now(), maxPause)
	})
}

func TestNewWorkIsRejectedBeforeWritesAre(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var q Queue
		first := add(&q, maxBytes/2, time.Second)
		require.True(t, q.Backlogged())
		second := add(&q, maxBytes/2, time.Second)
		require.ErrorIs(t, <-add(&q, 1, 0), errFull)
		require.NoError(t, errors.Join(<-first, <-second))
		require.False(t, q.Backlogged())
	})
}

func TestCloseWaitsForALimitedTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var q Queue
		start := time.Now()
		soon, late := add(&q, 1, 9*time.Second), add(&q, 1, time.Minute)
		q.Close()
		require.WithinDuration(t, start.Add(closeWait), time.Now(), maxPause)
		require.NoError(t, <-soon)
		require.ErrorIs(t, <-late, errShutdown)
		require.ErrorIs(t, <-add(&q, 1, 0), errClosedEarly)
	})
}

func TestLargeWritesLeaveRoomForSmallOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var q Queue
		first := add(&q, maxBytes*3/4, time.Second)
		require.ErrorIs(t, <-add(&q, maxBytes/4, 0), errFull)
		require.NoError(t, errors.Join(<-add(&q, 1000, 0), <-first))
	})
}

func TestCloseWaitsOnlyForTrackedWritersThatHaveEnded(t *testing.T) {
	for writing, want := range map[time.Duration]time.Duration{3 * time.Second: 3 * time.Second, time.Hour: closeWait} {
		synctest.Test(t, func(t *testing.T) {
			var q Queue
			start := time.Now()
			q.Track(func() bool { return false })
			time.AfterFunc(writing, q.Track(func() bool { return true }))
			q.Close()
			require.WithinDuration(t, start.Add(want), time.Now(), maxPause)
			require.Equal(t, want == closeWait, q.CloseError() == errShutdown)
		})
	}
}
