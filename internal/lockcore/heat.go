package lockcore

import (
	"hash/maphash"
	"sync"
	"time"
)

// The heat of a key is a leaky bucket: each grant adds heat, and the heat drains in real time. A key
// is therefore hot after a burst of nine contended grants. It stays hot with one contended grant in
// two seconds, or with four uncontended grants a second.
const (
	contendedHeat   = 2 * time.Second
	uncontendedHeat = 250 * time.Millisecond
	hotAbove        = 8 * contendedHeat
	maxHeat         = 12 * contendedHeat
)

// A heatTable remembers which contended keys this process acquires frequently. The local queue
// cannot show that, because behind a load balancer it is often empty between two callers.
//
// The table has a fixed size. If two keys collide, the earlier key loses its heat.
type heatTable struct {
	seed maphash.Seed

	mu      sync.Mutex
	entries [256]heatEntry
}

type heatEntry struct {
	keyHash uint64
	coldAt  time.Time // the time at which the heat has drained
}

// addGrant counts a grant. Only a contended grant adds a new key, so that the many uncontended keys
// of a service do not displace the hot ones.
func (t *heatTable) addGrant(key string, contended bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	entry, keyHash := t.entryFor(key)
	heat := entry.heatOf(keyHash)
	switch {
	case contended:
		heat += contendedHeat
	case heat > 0:
		heat += uncontendedHeat
	default:
		return
	}

	entry.keyHash = keyHash
	entry.coldAt = time.Now().Add(min(heat, maxHeat))
}

func (t *heatTable) isHot(key string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	entry, keyHash := t.entryFor(key)
	return entry.heatOf(keyHash) > hotAbove
}

func (t *heatTable) entryFor(key string) (entry *heatEntry, keyHash uint64) {
	keyHash = maphash.String(t.seed, key)
	return &t.entries[keyHash%uint64(len(t.entries))], keyHash
}

// heatOf returns 0 if the entry belongs to another key.
func (e *heatEntry) heatOf(keyHash uint64) time.Duration {
	if e.keyHash != keyHash {
		return 0
	}
	return max(time.Until(e.coldAt), 0)
}
