package transcript

// A client that loses its network closes no connection, so its reader just stops. After a long wait,
// the writer therefore writes ahead, and its handler can finish. The client may only have paused,
// so writing ahead must not drop a reader that would have kept up with a waiting writer.

import "time"

// A stall begins when one Write has waited too long for all readers.
type stall struct {
	limit time.Duration // length of that wait; 0 if Write waits without a limit
	timer *time.Timer   // nil until Write waits

	start    time.Time // zero until the stall begins
	lastRead time.Time // latest progress of the fastest reader since start, or zero

	// gained is the time for which the writer has continued while nothing was read. Slower readers
	// would otherwise have had that time to follow the fastest one, so await adds it to its wait.
	gained time.Duration
}

// WriteAheadAfter is like [Transcript.WriteAhead], but takes effect only after one Write has waited for limit.
func (t *Transcript) WriteAheadAfter(limit time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.stall.limit = limit
}

// CatchingUp reports whether a long wait of Write is only the result of writing ahead. That is the
// case while Write gives slower readers their extra time, or if the fastest reader has made progress
// within maxPause.
func (t *Transcript) CatchingUp(maxPause time.Duration) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	awaitsSlowerReaders := t.patience.slow > 0
	return t.stall.hasBegun() && (awaitsSlowerReaders || time.Since(t.stall.lastRead) < maxPause)
}

// mayIgnoreStall reports whether the writer may write ahead of stalled readers. The mutex is held.
func (t *Transcript) mayIgnoreStall() bool {
	if !t.stall.hasBegun() || t.deadline.isRenewed() {
		return false
	}
	othersNeedMemory := t.memory.Pool != nil && t.memory.Pool.NearlyFull()
	return !othersNeedMemory
}

// readersMustCatchUp reports whether the writer has reached offset only because of a stall. Nothing
// may be discarded then, or the slower of two paused readers would be dropped. The mutex is held.
func (t *Transcript) readersMustCatchUp(offset int64) bool {
	return t.stall.hasBegun() && t.outrunsReaders(offset)
}

func (s *stall) hasBegun() bool { return !s.start.IsZero() }

// startTimer reuses one timer, because each write of a fast handler can wait.
func (s *stall) startTimer() <-chan time.Time {
	if s.timer == nil {
		s.timer = time.NewTimer(s.limit)
	} else {
		s.timer.Reset(s.limit)
	}
	return s.timer.C
}

// noteWrite records a Write that does not wait.
func (s *stall) noteWrite() {
	if s.hasBegun() && s.lastRead.IsZero() {
		s.gained = time.Since(s.start)
	}
}

// noteRead records progress of the fastest reader.
func (s *stall) noteRead() {
	if s.hasBegun() {
		s.lastRead = time.Now()
	}
}

// takeGained returns gained only once.
func (s *stall) takeGained() time.Duration {
	gained := s.gained
	s.gained = 0
	return gained
}
