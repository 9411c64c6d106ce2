// Package listing contains the parts of a [lock.Inspector] that all Lockers share:
// paging, lease IDs and the majority view of a quorum.
package listing

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

// A Holder is the stored state of one lock. The zero value is a free lock.
type Holder struct {
	Token    string
	Fence    uint64
	Age, TTL time.Duration
	Waiters  int
}

// Describe returns the public form of h. name is the back end's name for key.
func (h Holder) Describe(key, name string) lock.HeldKey {
	return lock.HeldKey{Key: key, ID: h.id(name), Fence: h.Fence, Age: h.Age, TTL: h.TTL, Waiters: h.Waiters}
}

// id contains only a digest of the token, so that no stored value reaches a client.
func (h Holder) id(name string) string {
	sum := sha256.Sum256([]byte(h.Token))
	return fmt.Sprintf("%x:%s", sum[:12], name)
}

// HasID reports whether h is the lease with this ID.
func (h Holder) HasID(id string) bool { return h.Token != "" && h.id(NameOf(id)) == id }

// NameOf returns the name of the lock in a lease's ID.
func NameOf(id string) string {
	_, name, _ := strings.Cut(id, ":")
	return name
}

// A Pager selects one sorted page from names that arrive concurrently, in any order and
// with duplicates. It stores only that page. The cursor is the page's last name, so it
// stays valid in other processes and after a failover, unlike a cursor of Redis's SCAN.
type Pager struct {
	after string
	limit int

	mu    sync.Mutex
	names []string // the page and the first name of the next page
}

// NewPager returns a Pager for the cursor and limit of q. The caller applies the prefix.
func NewPager(q lock.Query) *Pager {
	if q.Limit <= 0 {
		q.Limit = lock.DefaultQueryLimit
	}
	return &Pager{after: q.Cursor, limit: min(q.Limit, lock.MaxQueryLimit)}
}

// Add considers a name for the page.
func (p *Pager) Add(name string) {
	if name <= p.after {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if i, found := slices.BinarySearch(p.names, name); !found && i <= p.limit {
		p.names = slices.Insert(p.names[:min(len(p.names), p.limit)], i, name)
	}
}

// Page returns the names and the next cursor. All calls of Add must have returned.
func (p *Pager) Page() (names []string, next string) {
	if len(p.names) <= p.limit {
		return p.names, ""
	}
	return p.names[:p.limit], p.names[p.limit-1]
}

// OnMajority calls f concurrently for all members of a quorum, and waits for all calls.
// It fails unless a majority succeeds. A single server is a quorum of one.
func OnMajority[M any](members []M, f func(M) error) error {
	errs := make([]error, len(members))
	var wg sync.WaitGroup
	for i, member := range members {
		wg.Go(func() { errs[i] = f(member) })
	}
	wg.Wait()
	errs = slices.DeleteFunc(errs, func(err error) bool { return err == nil })
	if len(members)-len(errs) > len(members)/2 {
		return nil
	}
	return errors.Join(errs...)
}

// ReadMajority reads locks by name from all members of a quorum, and returns the locks
// that one token holds on a majority.
func ReadMajority[M any](members []M, read func(M) (map[string]Holder, error)) (map[string]Holder, error) {
	type claim struct{ name, token string }
	var mu sync.Mutex
	votes := make(map[claim][]Holder)
	err := OnMajority(members, func(member M) error {
		holders, err := read(member)
		mu.Lock()
		defer mu.Unlock()
		for name, h := range holders {
			c := claim{name, h.Token}
			votes[c] = append(votes[c], h)
		}
		return err
	})
	if err != nil {
		return nil, err
	}

	holders := make(map[string]Holder)
	for c, views := range votes {
		if len(views) > len(members)/2 {
			// A member that replied late to the acquire has its own fence, so use the median.
			slices.SortFunc(views, func(a, b Holder) int { return cmp.Compare(a.Fence, b.Fence) })
			holders[c.name] = views[(len(views)-1)/2]
		}
	}
	return holders, nil
}
