// Package memlimit counts the bytes that guards buffer, and bounds them by a share of the
// process's memory limit.
package memlimit

import (
	"fmt"
	"io/fs"
	"math"
	"os"
	"path"
	"runtime/debug"
	"strings"
	"sync"
	"sync/atomic"
)

// A Total counts one kind of buffer across all guards.
type Total struct{ used atomic.Int64 }

// The totals of the process. They are global because the memory limit is: a share for each
// guard would not bound a service with many routes.
var Bodies, Responses Total

// Used returns the number of bytes in all pools of t.
func (t *Total) Used() int64 { return t.used.Load() }

// DefaultLimit returns the default bound of a [Total], a quarter of [Process]. The garbage
// collector and the handlers need the rest.
func DefaultLimit() int64 { return Process() / 4 }

// NewPool returns a Pool that counts towards t. With a limit of 0, the Pool is full when t has
// reached [DefaultLimit]. With another limit, only the Pool's own bytes are compared with it.
func (t *Total) NewPool(limit int64) *Pool {
	if limit == 0 {
		return t.NewSharedPool(DefaultLimit())
	}
	return &Pool{total: t, used: new(atomic.Int64), limit: limit}
}

// NewSharedPool returns a Pool that is full when t has reached limit.
func (t *Total) NewSharedPool(limit int64) *Pool { return &Pool{total: t, used: &t.used, limit: limit} }

// A Pool counts bytes against a limit. Its methods are safe for concurrent use.
type Pool struct {
	total *Total
	used  *atomic.Int64 // counter that is compared with limit; can be that of total
	limit int64
}

// Limit returns the bound in bytes.
func (p *Pool) Limit() int64 { return p.limit }

// Full reports whether the limit has been reached.
func (p *Pool) Full() bool { return p.used.Load() >= p.limit }

// TryAdd counts n bytes if at least spare bytes remain free afterwards, and reports whether it did.
func (p *Pool) TryAdd(n, spare int64) bool {
	for {
		used := p.used.Load()
		if n > p.limit-spare-used {
			return false
		}
		if p.used.CompareAndSwap(used, used+n) {
			p.addToTotal(n)
			return true
		}
	}
}

// Add counts n bytes, even beyond the limit. A negative n returns bytes to the pool.
func (p *Pool) Add(n int64) {
	p.used.Add(n)
	p.addToTotal(n)
}

func (p *Pool) addToTotal(n int64) {
	if p.used != &p.total.used {
		p.total.used.Add(n)
	}
}

// A Hold is the part of a [Pool] that one buffer occupies. It is not safe for concurrent use.
type Hold struct {
	Pool  *Pool // nil if nothing is counted
	bytes int64
}

// Set records the current size of the buffer, even beyond the limit. The owner must call Set(0)
// when it no longer needs the buffer.
func (h *Hold) Set(bytes int64) {
	if h.Pool != nil && bytes != h.bytes {
		h.Pool.Add(bytes - h.bytes)
		h.bytes = bytes
	}
}

// NearlyFull reports whether less than a quarter of the limit is free. Readers of stored responses
// are then rejected, so that stalled readers leave room for new handlers.
func (p *Pool) NearlyFull() bool { return p.used.Load() > p.limit-p.limit/4 }

// Process returns the memory limit of the process in bytes: the smallest of GOMEMLIMIT, the
// limit of its cgroup and the memory of the machine. The last two are known only on Linux.
// If there is no limit, Process returns [math.MaxInt64].
func Process() int64 { return min(debug.SetMemoryLimit(-1), system()) }

var system = sync.OnceValue(func() int64 { return systemLimit(os.DirFS("/")) })

// systemLimit returns the lowest of the machine's memory and the cgroup limits, in bytes, or
// math.MaxInt64 if it finds none of them.
func systemLimit(root fs.FS) int64 {
	limit := int64(math.MaxInt64)
	if kiB, ok := scanFile(root, "proc/meminfo", "MemTotal: %d kB"); ok {
		limit = kiB << 10
	}
	groups, _ := fs.ReadFile(root, "proc/self/cgroup")
	for line := range strings.Lines(string(groups)) { // hierarchy:controllers:path
		_, line, _ = strings.Cut(strings.TrimSpace(line), ":")
		switch controllers, group, _ := strings.Cut(line, ":"); controllers {
		case "": // version 2
			limit = min(limit, cgroupLimit(root, "sys/fs/cgroup", group, "memory.max", "%d"))
		case "memory":
			const mount = "sys/fs/cgroup/memory"
			limit = min(limit, cgroupLimit(root, mount, group, "memory.limit_in_bytes", "%d"),
				cgroupLimit(root, mount, group, "memory.stat", "hierarchical_memory_limit %d")) // includes parents that are not mounted
		}
	}
	return limit
}

// cgroupLimit returns the smallest limit of group and its ancestors. That also covers a
// container whose own group is mounted as the root.
func cgroupLimit(root fs.FS, mount, group, file, format string) int64 {
	limit := int64(math.MaxInt64)
	for group = path.Join("/", group); ; group = path.Dir(group) {
		if n, ok := scanFile(root, path.Join(mount, group, file), format); ok {
			limit = min(limit, n)
		}
		if group == "/" {
			return limit
		}
	}
}

// scanFile reads a positive number from the first line of a file that has the format.
func scanFile(root fs.FS, name, format string) (n int64, ok bool) {
	text, _ := fs.ReadFile(root, name) // a missing file has no lines
	for line := range strings.Lines(string(text)) {
		if _, err := fmt.Sscanf(line, format, &n); err == nil {
			return n, n > 0
		}
	}
	return 0, false
}
