package resume

import (
	"container/list"
	"context"
	"sort"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/runs"
)

// The approximate memory use of a log and an entry, without their data.
const logOverhead, entryOverhead = 512, 32

// memory is the [runs.LogStore] of one process. A run cannot die without its readers, so it
// counts as running until its appender ends it.
type memory struct {
	mu     sync.Mutex
	free   int64 // bytes; negative if the running logs exceed the limit
	logs   map[runs.LogID]*memoryLog
	latest map[runs.Owner]string
	ended  list.List // of *memoryLog, oldest first
}

type memoryLog struct {
	id      runs.LogID
	entries []string
	removed uint64 // number of entries before entries[0]
	archive []string
	marks   []runs.Mark // end of each segment of archive
	size    int64
	read    bool
	expires time.Time // zero while the run is running
}

func newMemory(limit int64) *memory {
	return &memory{free: limit, logs: make(map[runs.LogID]*memoryLog), latest: make(map[runs.Owner]string)}
}

func (m *memory) Append(_ context.Context, id runs.LogID, u runs.Update) (read bool, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()

	if u.Open {
		m.logs[id] = &memoryLog{id: id}
		m.latest[id.Owner] = id.Run
		m.charge(m.logs[id], logOverhead+len(id.Key))
	}
	log := m.logs[id]
	if log == nil {
		return false, runs.ErrGap
	}

	if u.After == log.removed+uint64(len(log.entries)) {
		m.apply(log, u)
	}
	m.evict()
	if m.free < 0 && len(u.Entries) > 0 {
		m.remove(log)
		return false, runs.ErrFull
	}

	if u.Running == 0 && log.expires.IsZero() {
		log.expires = time.Now().Add(u.Keep)
		m.ended.PushBack(log)
	}

	read = log.read
	log.read = false
	return read, nil
}

// apply adds the segments and entries of u to log, and counts their memory. New segments replace
// all earlier entries.
func (m *memory) apply(log *memoryLog, u runs.Update) {
	for _, s := range u.Archive {
		log.archive = append(log.archive, s.Data)
		log.marks = append(log.marks, s.End)
		m.charge(log, entryOverhead+len(s.Data))
	}

	if len(u.Archive) > 0 {
		for _, entry := range log.entries {
			m.charge(log, -entryOverhead-len(entry))
		}
		log.entries = nil
		log.removed = u.After
	}

	for _, entry := range u.Entries {
		log.entries = append(log.entries, entry)
		m.charge(log, entryOverhead+len(entry))
	}
}

func (m *memory) Latest(_ context.Context, owner runs.Owner) (string, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.evict()
	return m.latest[owner], nil
}

func (m *memory) Read(_ context.Context, id runs.LogID, after uint64) (runs.Page, error) {
	return m.page(id, func(log *memoryLog) []string { return log.entries[after-min(after, log.removed):] }), nil
}

func (m *memory) ReadArchive(_ context.Context, id runs.LogID, after runs.Mark) (runs.Page, error) {
	return m.page(id, func(log *memoryLog) []string {
		return log.archive[sort.Search(len(log.marks), func(i int) bool { return log.marks[i].After(after) }):]
	}), nil
}

// page returns the first page of the data that unread selects.
func (m *memory) page(id runs.LogID, unread func(*memoryLog) []string) runs.Page {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.evict()
	log := m.logs[id]
	if log == nil {
		return runs.Page{}
	}
	log.read = true

	rest := unread(log)
	n := 0
	for size := 0; n < len(rest) && size < runs.PageSize; n++ {
		size += len(rest[n])
	}
	return runs.Page{Entries: rest[:n:n], More: n < len(rest), Running: log.expires.IsZero()}
}

func (m *memory) charge(log *memoryLog, size int) {
	log.size += int64(size)
	m.free -= int64(size)
}

// evict removes the ended logs that have expired or exceed the limit.
func (m *memory) evict() {
	for e := m.ended.Front(); e != nil; e = m.ended.Front() {
		log := e.Value.(*memoryLog)
		if m.free >= 0 && time.Now().Before(log.expires) {
			return
		}
		m.ended.Remove(e)
		m.remove(log)
	}
}

func (m *memory) remove(log *memoryLog) {
	m.free += log.size
	delete(m.logs, log.id)
	if m.latest[log.id.Owner] == log.id.Run {
		delete(m.latest, log.id.Owner)
	}
}
