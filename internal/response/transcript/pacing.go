package transcript

import "time"

// StopPacing lets Write continue even if all readers are stalled. From then on, the fastest
// reader can also be dropped with [ErrBehind].
func (t *Transcript) StopPacing() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.unpaced = true
	t.wakeWriter()
}

// WriteAhead lets Write ignore slow readers while the transcript keeps the whole body.
func (t *Transcript) WriteAhead() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.eager = true
}

// awaitFastestReader waits while the writer is too far ahead. The caller holds the mutex, which
// awaitFastestReader releases during the wait.
func (t *Transcript) awaitFastestReader() {
	if !t.writerMustWait() {
		if t.paced() { // After StopPacing, the writer would continue without a stall too.
			t.stall.noteWrite()
		}
		return
	}

	var stallTimeout <-chan time.Time
	if t.stall.limit > 0 && !t.stall.hasBegun() {
		stallTimeout = t.stall.startTimer()
		defer t.stall.timer.Stop()
	}

	for t.writerMustWait() {
		if timedOut := t.sleepWriter(stallTimeout); timedOut {
			t.stall.start = time.Now()
		}
	}
}

// writerMustWait reports whether the writer is too far ahead of the fastest reader. The mutex is held.
func (t *Transcript) writerMustWait() bool {
	if !t.outrunsReaders(t.body.Size()) {
		return false
	}
	mayWriteAhead := (t.eager || t.mayIgnoreStall()) && t.keepsAll()
	return !mayWriteAhead
}

// outrunsReaders reports whether offset is beyond the window of the fastest reader. The mutex is held.
func (t *Transcript) outrunsReaders(offset int64) bool {
	return t.paced() && offset-t.pace() > t.window
}

func (t *Transcript) paced() bool { return len(t.readers) > 0 && !t.unpaced }

// pace returns the offset of the fastest reader. The mutex is held.
func (t *Transcript) pace() int64 {
	if t.furthestStale { // Recompute lazily, because all readers can leave at once.
		t.furthestStale = false
		t.furthest = 0
		for r := range t.readers {
			t.furthest = max(t.furthest, r.offset)
		}
	}
	return t.furthest
}

// sleepWriter releases the mutex until wakeWriter is called or timeout fires. timeout can be nil.
func (t *Transcript) sleepWriter(timeout <-chan time.Time) (timedOut bool) {
	wake := make(chan struct{})
	t.writerWake = wake
	t.mu.Unlock()
	defer t.mu.Lock()

	select {
	case <-wake:
		return false
	case <-timeout:
		return true
	}
}

// wakeWriter wakes a blocked Write. The mutex is held.
func (t *Transcript) wakeWriter() {
	if t.writerWake != nil {
		close(t.writerWake)
		t.writerWake = nil
	}
}
