package replay

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"strconv"
	"strings"
	"sync"

	"github.com/reqlock/reqlock/internal/guard"
	"github.com/reqlock/reqlock/internal/guard/memlimit"
	"github.com/reqlock/reqlock/internal/response/blocks"
	"github.com/reqlock/reqlock/internal/response/respwriter"
	"github.com/reqlock/reqlock/internal/response/transcript"
	"github.com/reqlock/reqlock/middleware"
)

// ReplayedHeader, with the value "true", marks a replayed response. The Idempotency-Key draft
// defines no such header.
const ReplayedHeader = "Idempotency-Replayed"

// send writes the response, and flushes where the handler flushed.
func (rec *response) send(w http.ResponseWriter, r *http.Request) error {
	h := w.Header()
	rec.header.Apply(h)
	h.Set(ReplayedHeader, "true")
	switch {
	case rec.length >= 0 && transcript.Bodiless(r.Method, rec.status):
		h.Set("Content-Length", strconv.Itoa(rec.length))
	case rec.length >= 0:
		h.Set("Content-Length", strconv.Itoa(blocks.Len(rec.body)))
	}
	w.WriteHeader(rec.status)
	if err := rec.sendBody(w); err != nil {
		return fmt.Errorf("%w: %w", middleware.ErrBrokenOff, err)
	}
	maps.Copy(h, rec.trailer)
	return nil
}

// sendBody writes the recorded body, and flushes where the handler flushed.
func (rec *response) sendBody(w http.ResponseWriter) error {
	out := respwriter.Passthrough{ResponseWriter: w}
	send := func(p []byte, flush bool) error {
		if len(p) > 0 {
			if _, err := w.Write(p); err != nil {
				return err
			}
		}
		if flush {
			if err := out.FlushError(); !errors.Is(err, errors.ErrUnsupported) {
				return err
			}
		}
		return nil
	}

	var cursor blocks.Cursor
	for _, block := range rec.body {
		if err := cursor.Each(block, send); err != nil {
			return err
		}
	}
	return nil
}

// storedHeader returns the handler's header changes that a record keeps.
func storedHeader(c transcript.Changes) transcript.Changes { return c.Storable().Without(isMomentary) }

// isMomentary extends [transcript.Momentary] with the headers that the guard sets.
func isMomentary(name string) bool {
	name = http.CanonicalHeaderKey(name)
	return name == ReplayedHeader || name == middleware.RoleHeader || transcript.Momentary(name)
}

// storedTrailer returns the fields of a trailer that a record keeps.
func storedTrailer(t http.Header) http.Header {
	t = maps.Clone(t)
	maps.DeleteFunc(t, func(name string, _ []string) bool {
		return isMomentary(strings.TrimPrefix(name, http.TrailerPrefix))
	})
	return t
}

var errMemoryFull = &middleware.DeniedError{
	Reason: middleware.Unavailable, Detail: "the server is sending too many large responses",
	Err: errors.New("replay: the memory for responses is nearly full"),
}

// sending holds the large responses that are being replayed. All clients of one record share one
// copy, however slowly they read. The zero value is ready to use.
type sending struct {
	mu     sync.Mutex
	byData map[string]*sharedResponse
}

type sharedResponse struct {
	data     string // the stored record
	expanded func() (*response, error)
	clients  int
	memory   memlimit.Hold
}

// open returns the response to send for a record. resp is the decoded form of data. The caller must
// not keep resp or data, and must call done unless there is an error.
func (s *sending) open(ctx context.Context, data string, resp *response) (_ *response, done func(), err error) {
	size := len(data) + resp.body.expansion()
	if size <= blocks.MaxSize { // comparable to the buffers of a connection
		resp, err = resp.expand()
		return resp, func() {}, err
	}
	shared := s.enter(guard.ResponsePool(ctx), data, resp, size)
	if shared == nil {
		guard.Report(ctx, replayRejected, nil)
		return nil, nil, errMemoryFull
	}
	if resp, err = shared.expanded(); err != nil {
		s.leave(shared)
		return nil, nil, err
	}
	return resp, func() { s.leave(shared) }, nil
}

// enter counts one more client of a record. It returns nil if pool has no room for a new record.
func (s *sending) enter(pool *memlimit.Pool, data string, resp *response, size int) *sharedResponse {
	s.mu.Lock()
	defer s.mu.Unlock()
	shared := s.byData[data]
	if shared == nil {
		if pool.NearlyFull() {
			return nil
		}
		shared = &sharedResponse{data: data, expanded: sync.OnceValues(resp.expand), memory: memlimit.Hold{Pool: pool}}
		shared.memory.Set(int64(size))
		if s.byData == nil {
			s.byData = make(map[string]*sharedResponse)
		}
		s.byData[data] = shared
	}
	shared.clients++
	return shared
}

func (s *sending) leave(shared *sharedResponse) {
	s.mu.Lock()
	defer s.mu.Unlock()
	shared.clients--
	if shared.clients == 0 {
		delete(s.byData, shared.data)
		shared.memory.Set(0)
	}
}
