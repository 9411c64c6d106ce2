package replay

import (
	"container/list"
	"context"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/degrade"
	"github.com/reqlock/reqlock/middleware/records"
)

// memory is the [records.Store] of one process. Claims end with their handlers, so they are not
// counted and never expire. When the store is full, it removes the oldest written records.
type memory struct {
	maxEntries int
	maxBytes   int64

	mu      sync.Mutex
	all     map[records.ID]*memorized
	written list.List // of *memorized, the oldest first
	bytes   int64     // size of the written records
}

// A memorized is a record in memory.
type memorized struct {
	records.Record
	id      records.ID
	expires time.Time     // zero for a claim
	place   *list.Element // in written; nil for a claim
}

// overhead is the approximate size of a record without its data and its name.
const overhead = 512

func (m *memorized) size() int64 {
	return int64(len(m.Data)+len(m.id.Key)+len(m.id.Name)) + overhead
}

func newMemory(maxEntries int, maxBytes int64) *memory {
	return &memory{maxEntries: maxEntries, maxBytes: maxBytes, all: make(map[records.ID]*memorized)}
}

func (s *memory) Get(_ context.Context, id records.ID) (*records.Record, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if m := s.find(id); m != nil {
		return &m.Record, nil
	}
	return nil, nil
}

func (s *memory) Claim(_ context.Context, id records.ID, c records.Claim) (*records.Record, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	m := s.find(id)
	if m != nil && m.Fence != c.Fence && !(c.Over && m.Fence != 0 && m.Fence < c.Fence) {
		return &m.Record, nil
	}
	s.all[id] = &memorized{Record: records.Record{Fence: c.Fence, Data: c.Data}, id: id}
	return nil, nil
}

func (s *memory) Write(ctx context.Context, id records.ID, fence uint64, data string, keep time.Duration) (bool, error) {
	written, evicted := s.write(id, fence, data, keep)
	for range evicted {
		degrade.Report(ctx, recordEvicted, nil)
	}
	return written, nil
}

// write also returns the number of records that it has removed before their expiry.
func (s *memory) write(id records.ID, fence uint64, data string, keep time.Duration) (written bool, evicted int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if m := s.find(id); m != nil && m.Fence != fence {
		return m.Fence == 0 && m.Data == data, 0
	}
	m := &memorized{Record: records.Record{Data: data}, id: id, expires: time.Now().Add(keep)}
	if m.size() > s.maxBytes { // Removing the other records would not help.
		delete(s.all, id)
		return true, 1
	}
	s.all[id] = m
	m.place = s.written.PushBack(m)
	s.bytes += m.size()
	for s.written.Len() > s.maxEntries || s.bytes > s.maxBytes {
		oldest := s.written.Front().Value.(*memorized)
		if s.remove(oldest); time.Now().Before(oldest.expires) {
			evicted++
		}
	}
	return true, evicted
}

func (s *memory) Drop(_ context.Context, id records.ID, fence uint64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if m := s.find(id); m != nil && m.Fence == fence {
		s.remove(m)
	}
	return nil
}

// find returns a record that has not expired. It also removes up to two expired records, so the
// store needs no timer. The mutex is held.
func (s *memory) find(id records.ID) *memorized {
	now := time.Now()
	for range 2 {
		oldest := s.written.Front()
		if oldest == nil || now.Before(oldest.Value.(*memorized).expires) {
			break
		}
		s.remove(oldest.Value.(*memorized))
	}
	m := s.all[id]
	if m != nil && m.place != nil && !now.Before(m.expires) {
		s.remove(m)
		return nil
	}
	return m
}

// remove removes a record. The mutex is held.
func (s *memory) remove(m *memorized) {
	delete(s.all, m.id)
	if m.place != nil {
		s.written.Remove(m.place)
		s.bytes -= m.size()
	}
}
