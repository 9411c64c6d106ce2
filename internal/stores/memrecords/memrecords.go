// Package memrecords keeps the records of packages replay and once in the memory of one process.
package memrecords

import (
	"container/list"
	"context"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/guard"
	"github.com/reqlock/reqlock/internal/guard/degrade"
	"github.com/reqlock/reqlock/middleware/records"
)

// A Store is the [records.Store] of one process. Claims end with their handlers, so they are not
// counted and never expire. When the store is full, it removes the oldest written records.
type Store struct {
	evicted    degrade.Problem
	maxEntries int
	maxBytes   int64

	mu      sync.Mutex
	all     map[records.ID]*entry
	written list.List // of *entry, the oldest first
	bytes   int64     // size of the written records
}

// An entry is a record in memory.
type entry struct {
	records.Record
	id      records.ID
	expires time.Time     // zero for a claim
	element *list.Element // in written; nil for a claim
}

// Overhead is the approximate size of a record without its data and its name.
const Overhead = 512

func (m *entry) size() int64 {
	return int64(len(m.Data)+len(m.id.Key)+len(m.id.Name)) + Overhead
}

var _ records.Reclaimer = (*Store)(nil)

// New returns an empty Store. It reports evicted for each record that it removes early.
func New(maxEntries int, maxBytes int64, evicted degrade.Problem) *Store {
	return &Store{evicted: evicted, maxEntries: maxEntries, maxBytes: maxBytes, all: make(map[records.ID]*entry)}
}

func (s *Store) Get(_ context.Context, id records.ID) (*records.Record, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if m := s.find(id); m != nil {
		return &m.Record, nil
	}
	return nil, nil
}

func (s *Store) Claim(_ context.Context, id records.ID, c records.Claim) (*records.Record, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.claim(id, c), nil
}

func (s *Store) Reclaim(_ context.Context, id records.ID, c records.Claim) (*records.Record, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if m := s.find(id); m != nil && m.Fence == 0 && m.Data == c.Data {
		s.remove(m)
	}
	return s.claim(id, c), nil
}

// claim stores c, or returns the record that prevents it. The mutex is held.
func (s *Store) claim(id records.ID, c records.Claim) *records.Record {
	if m := s.find(id); m != nil {
		repeatsOwnClaim := m.Fence == c.Fence
		replacesOlderClaim := c.Over && m.Fence != 0 && m.Fence < c.Fence
		if !repeatsOwnClaim && !replacesOlderClaim {
			return &m.Record
		}
	}

	s.all[id] = &entry{Record: records.Record{Fence: c.Fence, Data: c.Data}, id: id}
	return nil
}

func (s *Store) Write(ctx context.Context, id records.ID, fence uint64, data string, keep time.Duration) (bool, error) {
	written, evicted := s.write(id, fence, data, keep)
	for range evicted {
		guard.Report(ctx, s.evicted, nil)
	}
	return written, nil
}

// write implements Write, and removes the oldest records if the Store is full. It also returns the
// number of records that it has removed before their expiry.
func (s *Store) write(id records.ID, fence uint64, data string, keep time.Duration) (written bool, evicted int) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if m := s.find(id); m != nil && m.Fence != fence {
		alreadyWritten := m.Fence == 0 && m.Data == data
		return alreadyWritten, 0
	}

	m := &entry{Record: records.Record{Data: data}, id: id, expires: time.Now().Add(keep)}
	if m.size() > s.maxBytes { // Removing the other records would not help.
		delete(s.all, id)
		return true, 1
	}
	s.all[id] = m
	m.element = s.written.PushBack(m)
	s.bytes += m.size()

	for s.written.Len() > s.maxEntries || s.bytes > s.maxBytes {
		oldest := s.written.Front().Value.(*entry)
		s.remove(oldest)
		if time.Now().Before(oldest.expires) {
			evicted++
		}
	}
	return true, evicted
}

func (s *Store) Drop(_ context.Context, id records.ID, fence uint64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if m := s.find(id); m != nil && m.Fence == fence {
		s.remove(m)
	}
	return nil
}

// find returns a record that has not expired. It also removes up to two expired records, so the
// store needs no timer. The mutex is held.
func (s *Store) find(id records.ID) *entry {
	now := time.Now()
	for range 2 {
		oldest := s.written.Front()
		if oldest == nil || now.Before(oldest.Value.(*entry).expires) {
			break
		}
		s.remove(oldest.Value.(*entry))
	}
	m := s.all[id]
	if m != nil && m.element != nil && !now.Before(m.expires) {
		s.remove(m)
		return nil
	}
	return m
}

// remove removes a record. The mutex is held.
func (s *Store) remove(m *entry) {
	delete(s.all, m.id)
	if m.element != nil {
		s.written.Remove(m.element)
		s.bytes -= m.size()
	}
}
