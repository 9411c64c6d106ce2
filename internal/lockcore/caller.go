package lockcore

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/reqlock/reqlock/internal/lockcore/turn"
	"github.com/reqlock/reqlock/middleware/lock"
)

// A caller is one call of Acquire.
type caller struct {
	key      string
	options  lock.Options
	deadline time.Time // the end of the wait
	intent   intent
	run      string // the name in a lock.SameError
	queued   Claim  // the claim in a SessionBackend; zero for other back ends

	state *keyState
	turn  *turn.Turn[string, *caller]
	lease atomic.Pointer[lease] // nil until the caller holds the key
}

func newCaller(key string, o lock.Options) *caller {
	arrived := time.Now()
	c := &caller{key: key, options: o, deadline: arrived.Add(o.Wait)}

	if o.Work != "" {
		sum := sha256.Sum256([]byte(o.Work))
		c.intent.work = hex.EncodeToString(sum[:16])
		c.run = rand.Text()
	}

	if o.Interrupt {
		if !o.Since.IsZero() {
			arrived = o.Since
		}
		c.intent.arrived = arrived.UnixMicro()
	}
	return c
}

// refuseDuplicate returns a [lock.SameError] if ahead has the same Work as c.
func (c *caller) refuseDuplicate(ahead *caller) error {
	if ahead.options.Wait == 0 && ahead.lease.Load() == nil {
		return nil // a try neither holds nor waits yet
	}
	if !c.intent.sameWork(ahead.intent) {
		return nil
	}

	except := c.options.Except
	if slices.Contains(except, ahead.run) || slices.Contains(except, lock.AnyRun) {
		return nil
	}
	return &lock.SameError{Run: ahead.run}
}

func (c *caller) interrupts() bool { return c.options.Interrupt && c.options.Wait > 0 }

// yieldsTo reports whether c must stop for a caller that waits behind it.
func (c *caller) yieldsTo(waiter *caller) bool {
	return waiter.interrupts() && !waiter.intent.sameWork(c.intent)
}

// An intent is the part of a token from which other processes decide whether to
// interrupt the holder.
type intent struct {
	work    string // a digest of Options.Work, or ""
	arrived int64  // the arrival in Unix microseconds; 0 without Options.Interrupt
}

func (i intent) sameWork(other intent) bool { return i.work != "" && i.work == other.work }

// newToken returns "random" for the zero intent, and otherwise "random.work.arrived".
func (i intent) newToken() string {
	if i == (intent{}) {
		return rand.Text()
	}
	return rand.Text() + "." + i.work + "." + strconv.FormatInt(i.arrived, 10)
}

// parseIntent returns the zero intent for the token of another library.
func parseIntent(token string) intent {
	parts := strings.Split(token, ".")
	if len(parts) != 3 {
		return intent{}
	}
	arrived, err := strconv.ParseInt(parts[2], 10, 64)
	if err != nil {
		return intent{}
	}
	return intent{work: parts[1], arrived: arrived}
}
