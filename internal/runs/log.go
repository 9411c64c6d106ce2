package runs

import (
	"context"
	"errors"
	"time"
)

// A LogStore keeps the logs of package resume. A log has numbered entries for its newest part,
// and an archive of segments for the rest. Unlike a [Stream], it can be found and read without the
// process that writes it. The methods do not wait for new entries, and are safe for concurrent use.
type LogStore interface {
	// Append applies u and ignores entries that exist. It reports whether the log was read since
	// the previous Append. Every error except ErrGap, ErrFull and ErrClosed can be temporary.
	Append(ctx context.Context, id LogID, u Update) (read bool, err error)

	// Latest returns the run that the owner opened last, or "" if that run has expired.
	Latest(ctx context.Context, owner Owner) (run string, err error)

	// Read returns the remaining entries that follow the number after. A missing log is an empty Page.
	Read(ctx context.Context, id LogID, after uint64) (Page, error)

	// ReadArchive is like Read for the data of the segments that end after a mark.
	ReadArchive(ctx context.Context, id LogID, after Mark) (Page, error)
}

// An Owner has access to a log.
type Owner struct {
	Key    string // key of the guard
	Caller string // digest of the caller
}

// A LogID identifies a log.
type LogID struct {
	Owner
	Run string // random text
}

// An Update changes a log. An Update without entries is a heartbeat.
type Update struct {
	Open    bool          // whether the run becomes the owner's latest one
	After   uint64        // number of entries in earlier updates
	Entries []string      // data of the new entries
	Archive []Segment     // new segments; if there are any, all earlier entries are removed
	Running time.Duration // time for which the run counts as running; 0 ends the run
	Keep    time.Duration // lifetime of the log after Running has passed
}

// A Segment is an element of a log's archive.
type Segment struct {
	End  Mark // must be after the end of the previous segment
	Data string
}

// A Mark is a place in an event stream.
type Mark struct {
	Position uint64 // number of events with an ID
	Offset   uint64 // number of bytes
}

// After reports whether m is after other. It compares the positions first.
func (m Mark) After(other Mark) bool {
	return m.Position > other.Position || m.Position == other.Position && m.Offset > other.Offset
}

// PageSize is the number of bytes at which a store ends a [Page].
const PageSize = 16 << 10

// A Page is the result of one read.
type Page struct {
	Entries []string
	More    bool // whether the page is full, so that further entries may exist
	Running bool
}

var (
	// ErrGap means that the store has lost earlier entries. Append has ended the run.
	ErrGap = errors.New("the log has lost entries")
	// ErrFull means that the store has no room. Append has ended the run.
	ErrFull = errors.New("the memory for logs is full")
)
