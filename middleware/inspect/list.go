package inspect

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

// A keyList is the JSON response, and the table on the page.
type keyList struct {
	Keys []row  `json:"keys"`
	Next string `json:"next,omitempty"`
}

type row struct {
	Key      string `json:"key"`
	Readable string `json:"readable,omitempty"` // Key without the escapes of keyfuncs.Join, if it has any
	ID       string `json:"id"`
	Fence    uint64 `json:"fence,omitempty"`
	Age      millis `json:"age_ms,omitempty"`
	TTL      millis `json:"ttl_ms,omitempty"`
	Waiters  int    `json:"waiters"`
}

type millis int64

// toMillis rounds up, because 0 means unknown.
func toMillis(d time.Duration) millis { return millis((d + time.Millisecond - 1) / time.Millisecond) }

func (m millis) String() string {
	d := time.Duration(m) * time.Millisecond
	if d > time.Second {
		d = d.Round(100 * time.Millisecond)
	}
	return d.String()
}

// list responds with one page of the held keys, as JSON or HTML.
func (h *handler) list(w http.ResponseWriter, r *http.Request) {
	q, problem := h.parseQuery(r.URL.RawQuery)
	if problem != "" {
		writeError(w, r, http.StatusBadRequest, problem)
		return
	}
	page, err := h.search(r.Context(), q, r.URL.Query().Get("search"))
	if err != nil {
		h.backendFailed(w, r, err)
		return
	}

	list := keyList{Keys: make([]row, len(page.Keys)), Next: h.mask.encode(page.Next)}
	for i, held := range page.Keys {
		list.Keys[i] = row{
			Key:     h.mask.show(held.Key),
			ID:      h.mask.encode(held.ID),
			Fence:   held.Fence,
			Age:     toMillis(held.Age),
			TTL:     toMillis(held.TTL),
			Waiters: held.Waiters,
		}
		if plain := readable(held.Key); plain != held.Key && !h.mask.hides() {
			list.Keys[i].Readable = h.mask.show(plain)
		}
	}

	if wantsJSON(r) {
		writeJSON(w, http.StatusOK, list)
		return
	}
	writePage(w, view{List: list, Params: r.URL.Query(), Actions: h.actions, Hidden: h.mask.hides()})
}

// parseQuery converts a query string to a [lock.Query]. It returns a message for the client if a
// parameter is invalid.
func (h *handler) parseQuery(raw string) (q lock.Query, problem string) {
	params, err := url.ParseQuery(raw)
	if err != nil {
		return q, "The query string is not correctly URL-encoded."
	}

	q.Prefix = params.Get("prefix")
	filtered := q.Prefix != "" || params.Get("search") != ""
	if filtered && h.mask.hides() {
		return q, "Filters are disabled, because keys are hidden."
	}

	if limit := params.Get("limit"); limit != "" {
		q.Limit, err = strconv.Atoi(limit)
		if err != nil || q.Limit < 1 || q.Limit > lock.MaxQueryLimit {
			return q, fmt.Sprintf("The limit must be a number from 1 to %d.", lock.MaxQueryLimit)
		}
	}

	var ok bool
	q.Cursor, ok = h.mask.decode(params.Get("cursor"))
	if !ok {
		return q, "The cursor is invalid. Start again from the first page."
	}
	return q, ""
}

// search returns the keys that contain text, from the first page that has any. To finish in time,
// it can also return an empty page that has a next page.
func (h *handler) search(ctx context.Context, q lock.Query, text string) (lock.Page, error) {
	if text == "" {
		return h.scan(ctx, q)
	}

	q.Limit = cmp.Or(q.Limit, lock.MaxQueryLimit)
	start := time.Now()
	for {
		page, err := h.scan(ctx, q)
		page.Keys = slices.DeleteFunc(page.Keys, func(held lock.HeldKey) bool {
			return !strings.Contains(held.Key, text) && !strings.Contains(readable(held.Key), text)
		})
		if err != nil || len(page.Keys) > 0 {
			return page, err
		}

		isLastPage := page.Next == ""
		if isLastPage || time.Since(start) > requestTimeout/4 {
			return page, nil
		}
		q.Cursor = page.Next
	}
}

var joinUnescaper = strings.NewReplacer("%3A", ":", "%25", "%")

// readable removes the escapes of nested calls of keyfuncs.Join.
func readable(key string) string {
	const maxNesting = 4
	for range maxNesting {
		key = joinUnescaper.Replace(key)
	}
	return key
}

func (h *handler) scan(ctx context.Context, q lock.Query) (lock.Page, error) {
	select {
	case h.scans <- struct{}{}:
		defer func() { <-h.scans }()
		return h.locks.Inspect(ctx, q)
	case <-ctx.Done():
		return lock.Page{}, fmt.Errorf("waiting for other listings: %w", ctx.Err())
	}
}
