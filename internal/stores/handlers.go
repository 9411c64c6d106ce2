package stores

import (
	"sync"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

const (
	maxCloseWait      = 15 * time.Second // the longest time for which [Close] waits for abandoned handlers
	closePollInterval = 10 * time.Millisecond
)

// A Handler is a running request that http.Server.Shutdown misses after its client has left.
type Handler interface {
	// Abandoned reports whether the client has left, and a guard still keeps the handler running.
	Abandoned() bool
}

// Handlers is the set of the Handlers that use one Locker. A nil set ignores Add and Remove.
type Handlers struct {
	awaited sync.Once

	mu      sync.Mutex
	running map[Handler]struct{}
}

// HandlersOf returns the set of l, or nil if l is a wrapper, or has no Close.
func HandlersOf(l lock.Locker) *Handlers {
	if kind := KindOf(l); kind == Unknown || kind == Memory {
		return nil
	}
	return &l.(provider).source().handlers
}

// Add makes [Close] wait while h is abandoned.
func (s *Handlers) Add(h Handler) {
	if s == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.running == nil {
		s.running = make(map[Handler]struct{})
	}
	s.running[h] = struct{}{}
}

// Remove undoes Add.
func (s *Handlers) Remove(h Handler) {
	if s == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.running, h)
}

// await asks the Handlers, because a callback of a request's context could run after Close has begun.
func (s *Handlers) await() {
	s.awaited.Do(func() {
		deadline := time.Now().Add(maxCloseWait)
		for s.anyAbandoned() && time.Now().Before(deadline) {
			time.Sleep(closePollInterval)
		}
	})
}

func (s *Handlers) anyAbandoned() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for h := range s.running {
		if h.Abandoned() {
			return true
		}
	}
	return false
}
