package lockcore

import (
	"hash/maphash"
	"sync"
	"time"
)

// The heat of a key is a leaky bucket: each grant adds heat, and the heat drains in real time until
// the next caller arrives. A key is therefore hot after a burst of nine contended grants. It stays hot
// with one contended grant in two seconds, or with four uncontended grants a second.
//
// The wait for a grant drains no heat, because slow handlers can saturate a key with few grants.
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
	keyHash   uint64
	lastGrant time.Time
	heat      time.Duration // the heat at lastGrant
}

// addGrant counts the grant to c. Only a contended grant adds a new key, so that the many uncontended
// keys of a service do not displace the hot ones.
func (t *heatTable) addGrant(c *caller) {
	t.mu.Lock()
	defer t.mu.Unlock()

	entry, keyHash := t.entryFor(c.key)
	heat := entry.heatAt(keyHash, c.arrival())
	switch {
	case c.contended():
		heat += contendedHeat
	case heat > 0:
		heat += uncontendedHeat
	default:
		return
	}

	*entry = heatEntry{keyHash: keyHash, lastGrant: time.Now(), heat: min(heat, maxHeat)}
}

// isHot reports whether c waits for a hot key.
func (t *heatTable) isHot(c *caller) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	entry, keyHash := t.entryFor(c.key)
	return entry.heatAt(keyHash, c.arrival()) > hotAbove
}

func (t *heatTable) entryFor(key string) (entry *heatEntry, keyHash uint64) {
	keyHash = maphash.String(t.seed, key)
	return &t.entries[keyHash%uint64(len(t.entries))], keyHash
}

// heatAt returns the heat that is left at a caller's arrival, or 0 if the entry belongs to another key.
func (e *heatEntry) heatAt(keyHash uint64, arrival time.Time) time.Duration {
	if e.keyHash != keyHash {
		return 0
	}

	drained := max(arrival.Sub(e.lastGrant), 0)
	return max(e.heat-drained, 0)
}
