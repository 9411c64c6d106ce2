package resume_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

func TestEachEventArrivesOnceDespiteRandomDisconnects(t *testing.T) {
	t.Parallel()
	t.Run("memory", func(t *testing.T) { checkRandomDisconnects(t, setup{}, 1) })
	t.Run("redis", func(t *testing.T) { checkRandomDisconnects(t, setup{redis: redistest.Start(t).Client()}, 3) })
}

// checkRandomDisconnects checks that every event arrives once and in order, although clients
// disconnect at random bytes and resume on random pods. The name of each chat is its seed.
func checkRandomDisconnects(t *testing.T, s setup, pods int) {
	var handlers atomic.Int64
	s.handler = func(w http.ResponseWriter, r *http.Request) {
		handlers.Add(1)
		seed, _ := strconv.ParseUint(r.Header.Get("Chat"), 10, 64)
		random := rand.New(rand.NewPCG(seed, 1))
		w.Header().Set("Content-Type", "text/event-stream")
		for text, _ := randomStream(seed); text != "" && r.Context().Err() == nil; {
			n := min(len(text), 1+random.IntN(1<<random.IntN(16)))
			if _, err := io.WriteString(w, text[:n]); err != nil {
				return
			}
			text = text[n:]
			w.(http.Flusher).Flush()
			time.Sleep(time.Duration(random.IntN(30)) * time.Millisecond)
		}
	}

	var urls []string
	for i := range pods {
		s.join = i == 1
		urls = append(urls, s.start(t).server.URL)
	}

	seeds := testkit.Size[uint64](20, 100)
	var wg sync.WaitGroup
	for seed := range seeds {
		wg.Go(func() {
			random := rand.New(rand.NewPCG(seed, 2))
			_, want := randomStream(seed)
			c := &resumingClient{chat: fmt.Sprint(seed), want: want}
			var err error
			for err == nil {
				err = c.connect(t.Context(), urls[random.IntN(pods)], 1+random.IntN(8), 200+random.Int64N(1<<random.IntN(19)))
			}
			assert.Equal(t, errNoContent, err, "seed %d", seed)
			assert.Zero(t, len(c.want), "missing events with seed %d", seed)
		})
	}
	wg.Wait()
	assert.EqualValues(t, seeds, handlers.Load())
}

// randomStream returns a stream and the data of its events. The first event is short.
func randomStream(seed uint64) (text string, data []string) {
	random := rand.New(rand.NewPCG(seed, 0))
	formats := []string{
		"data: %[1]s\n\n", "data:%[1]s\r\n\r\n", "event: e\ndata: %[1]s\ndata:\n\n",
		": ping\n\ndata: %[1]s\n\n", "data: %[1]s\nid: own-%[2]d\n\n",
	}
	var b strings.Builder
	for i := range 1 + random.IntN(50) {
		data = append(data, fmt.Sprint(i, strings.Repeat("é", min(i, 1)*random.IntN(1<<random.IntN(15)))))
		fmt.Fprintf(&b, formats[random.IntN(len(formats))], data[i], i)
	}
	return b.String(), data
}

// A resumingClient starts a stream with its first connection, and resumes the stream with each
// later connection.
type resumingClient struct {
	chat   string
	want   []string // data of the events that have not arrived
	lastID string
}

const unlimited = math.MaxInt

var errNoContent = errors.New("status 204")

// connect reads the stream, and disconnects after the given number of events or bytes.
func (c *resumingClient) connect(ctx context.Context, url string, events int, bytes int64) error {
	ctx, cancel := context.WithTimeout(ctx, 2*patience)
	defer cancel()
	r, _ := http.NewRequestWithContext(ctx, http.MethodPost, url, nil)
	r.Header, r.Close = http.Header{"User": {"ann"}, "Chat": {c.chat}, "Tokens": {fmt.Sprint(len(c.want))}}, true
	if c.lastID != "" {
		r.Method = http.MethodGet
		r.Header.Set("Last-Event-ID", c.lastID)
	}

	resp, err := new(http.Transport).RoundTrip(r)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode == http.StatusNoContent {
		return errNoContent
	} else if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s after %q: status %d", r.Method, c.lastID, resp.StatusCode)
	}

	limited := &io.LimitedReader{R: resp.Body, N: bytes}
	for body := bufio.NewReader(limited); events > 0; events-- {
		e, err := readEvent(body)
		switch {
		case err == io.EOF && (limited.N == 0 || len(c.want) == 0):
			return nil
		case err != nil:
			return fmt.Errorf("after %q: %w", c.lastID, err)
		case len(c.want) == 0 || e.data != c.want[0] || e.id == "":
			return fmt.Errorf("after %q: unexpected event %.200q", c.lastID, e)
		}
		c.want, c.lastID = c.want[1:], e.id
	}
	return nil
}
