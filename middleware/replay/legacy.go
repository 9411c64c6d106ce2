package replay

import (
	"net/http"
	"slices"
	"strings"

	"github.com/reqlock/reqlock/internal/response/transcript"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/records"
)

// The first release compared more of a request, so it can compute another Work for
// the same request: Entry.LegacyWork. Both releases share one Redis during a rolling
// upgrade. If the two values differ, a record therefore has the legacy value in its
// work field, and the current value in a field that the first release disregards:
//
//   - A response has it as the name of a deleted header.
//   - A claim is encoded as a tombstone and has it as the reason. Readers recognise
//     a claim by its fence, not by its state.
//
// A real tombstone has no spare field and stores only the current value. The first
// release then rejects the retry as reused, and does not run the handler.
//
// An unkeyed record is named after its work, so it is stored under both names. Only
// the copy under the legacy name has both values.

// workTag marks the current work. No header name or reason starts with a colon.
const workTag = ":work="

// withLegacyWork returns a copy of rec that both releases recognise.
func (rec record) withLegacyWork(legacy string) *record {
	if legacy == "" || rec.state == tombstone {
		return &rec
	}
	if rec.state == claimed {
		rec.state = tombstone
		rec.reason = workTag + rec.work
	} else {
		set, added, deleted := rec.header.Parts()
		rec.header = transcript.ChangesOf(set, added, append(slices.Clip(deleted), workTag+rec.work))
	}
	rec.work = legacy
	return &rec
}

// works reverses withLegacyWork for a claim or a tombstone.
func (rec *record) works() (work, legacy string) {
	if work, ok := strings.CutPrefix(rec.reason, workTag); ok {
		return work, rec.work
	}
	return rec.work, ""
}

// matches reports whether rec was recorded for a request that is equal to e. If rec
// has the current work, e.LegacyWork is not compared, because it omits the caller.
func (rec *record) matches(e middleware.Entry) bool {
	if rec.work == e.Work {
		return true
	}
	if work, ok := strings.CutPrefix(rec.reason, workTag); ok {
		return work == e.Work
	}
	_, _, deleted := rec.header.Parts()
	for _, name := range deleted {
		if work, ok := strings.CutPrefix(name, workTag); ok {
			return work == e.Work
		}
	}
	return e.LegacyWork != "" && rec.work == e.LegacyWork
}

// legacyID returns the ID under which the first release stores e, if it differs
// from the current ID.
func (rec *Recorder) legacyID(e middleware.Entry) (records.ID, bool) {
	return records.ID{Key: e.Key, Name: e.LegacyWork}, rec.legacy && !e.Keyed && e.LegacyWork != ""
}

// replayLegacy replays the response that is stored under the legacy ID. It returns
// ErrNoRecord after a failed lookup too, because an unkeyed request may run again.
func (rec *Recorder) replayLegacy(w http.ResponseWriter, r *http.Request, e middleware.Entry) error {
	if id, ok := rec.legacyID(e); ok {
		if found, err := rec.ledger.Store.Get(r.Context(), id); err == nil && found != nil {
			if was, err := decode(found.Data); err == nil && was.state == kept && was.matches(e) {
				return rec.send(w, r, e, found.Data, &was.response)
			}
		}
	}
	return middleware.ErrNoRecord
}
