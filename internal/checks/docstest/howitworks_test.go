package docstest_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// rowChecks has a check for each row of the table, which compares one cell with a running service.
var rowChecks = map[string]func(t *testing.T, s comparedService, cell string){
	"Key":                        checkKey,
	"Duplicates have the same":   checkDuplicates,
	"Concurrent duplicate":       checkConcurrentDuplicate,
	"Longest wait before 429":    checkWait,
	"Longest run before 504":     checkLongestRun,
	"Response is kept":           checkRetention,
	"Resume log is kept":         checkResumeLog,
	"Handler after a disconnect": checkDisconnect,
	"Retry after 400":            checkRetryAfter(respondWith(http.StatusBadRequest)),
	"Retry after 500":            checkRetryAfter(respondWith(http.StatusInternalServerError)),
	"Retry after a panic":        checkRetryAfter(func(http.ResponseWriter, *http.Request) { panic("bug") }),
	"Retry after a crash":        checkCrash,
	"Store is down":              checkOutage,
}

func TestComparisonOfGuardsIsTrue(t *testing.T) {
	_, section, _ := strings.Cut(read(t, "../../../docs/reference/presets.md"), "## Guards and presets compared")
	header, rows := firstTable(t, section)
	require.Len(t, rows, len(rowChecks))

	for _, row := range rows {
		check := rowChecks[row[0]]
		require.NotNil(t, check, "no check for the row %q", row[0])
		for i := 1; i < len(header); i++ {
			if header[i] == "Transactional Payments" {
				checkTransactional(t, row[i], row[slices.Index(header, "Payments")])
				continue
			}
			t.Run(row[0]+"/"+header[i], func(t *testing.T) {
				bubble.Test(t, func(t *testing.T) { check(t, newComparedService(t, header[i]), row[i]) })
			})
		}
	}
}

// PostgreSQL cannot run on the fake clock. The tests of pglock cover the cells that depend on a
// commit, and the other cells must agree with those of Payments.
func checkTransactional(t *testing.T, cell, payments string) {
	if !strings.HasSuffix(cell, "unless committed") {
		assert.Contains(t, []string{payments, "as Payments"}, cell)
	}
}

// Two users have different keys only if the cell names the user.
func checkKey(t *testing.T, s comparedService, cell string) {
	pod := s.startPod(workFor(time.Minute))
	pod.postInBackground()
	otherUser := pod.outcome(sitetest.Set("X-User", "other"))
	assert.Equal(t, strings.Contains(cell, "user"), otherUser == "runs", otherUser)
}

// A request that differs in one part gets a replay only if the cell does not name that part.
func checkDuplicates(t *testing.T, s comparedService, cell string) {
	pod := s.startPod(respondWith(http.StatusCreated))
	pod.post()
	if cell == "–" {
		assert.Equal(t, "runs", pod.outcome())
		return
	}

	for part, change := range map[string]sitetest.Change{
		"key":             sitetest.Path("/other"),
		"user":            sitetest.Set("X-User", "other"),
		"request":         sitetest.Body("other"),
		"Idempotency-Key": sitetest.Set("Idempotency-Key", "other"),
	} {
		compared := part == "key" || strings.Contains(cell, part)
		assert.Equal(t, compared, pod.outcome(change) != "replay", part)
	}

	withoutHeader := pod.outcome(func(r *http.Request) { r.Header.Del("Idempotency-Key") })
	assert.Equal(t, strings.Contains(cell, "required"), withoutHeader == "400 bad_idempotency_key", withoutHeader)
}

func checkConcurrentDuplicate(t *testing.T, s comparedService, cell string) {
	first, second := s.startPod(workFor(time.Second)), s.startPod(respondWith(http.StatusCreated))
	first.postInBackground()
	start := time.Now()
	got := second.outcome()
	if time.Since(start) >= time.Second && slices.Contains([]string{"runs", "replay"}, got) {
		got = "waits, then " + got
	}
	assert.Equal(t, cell, got)
}

func checkWait(t *testing.T, s comparedService, cell string) {
	pod := s.startPod(workFor(time.Minute))
	pod.postInBackground()
	start := time.Now()
	answer := pod.post(sitetest.Set("Idempotency-Key", "other"))
	require.NoError(t, answer.Err)
	if cell == "–" {
		assert.Equal(t, http.StatusConflict, answer.StatusCode, "each request for the key is a duplicate")
		return
	}
	assert.Equal(t, http.StatusTooManyRequests, answer.StatusCode)
	assert.Equal(t, durationIn(t, cell), time.Since(start))
}

// The guard uses memlock, because an hour of commands to Redis would be slow.
func checkLongestRun(t *testing.T, s comparedService, cell string) {
	guard, err := newComparedGuard(s.column, memlock.New())
	require.NoError(t, err)
	w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
	r.Header.Set("X-User", "ann")
	r.Header.Set("Idempotency-Key", "first")

	start := time.Now()
	guard.Serve(w, r, workFor(2*time.Hour))
	if cell == "unlimited" {
		assert.Equal(t, http.StatusCreated, w.Code)
		return
	}
	assert.Equal(t, http.StatusGatewayTimeout, w.Code)
	assert.Equal(t, durationIn(t, cell), time.Since(start))
}

func checkRetention(t *testing.T, s comparedService, cell string) {
	// No pod runs between the attempts, because days of its periodic commands would be slow.
	attempt := func() string {
		pod := s.startPod(respondWith(http.StatusCreated))
		defer pod.locks.Close()
		return pod.outcome()
	}

	attempt()
	if cell != "–" {
		time.Sleep(durationIn(t, cell) - time.Second)
		assert.Equal(t, "replay", attempt())
		time.Sleep(2 * time.Second)
	}
	assert.Equal(t, "runs", attempt())
}

func checkResumeLog(t *testing.T, s comparedService, cell string) {
	stream := func(changes ...sitetest.Change) string {
		pod := s.startPod(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", "text/event-stream")
			fmt.Fprint(w, "data: one\n\ndata: two\n\n")
		})
		defer pod.locks.Close()
		return pod.post(changes...).Text
	}

	firstID := regexp.MustCompile(`id: (\S+)`).FindStringSubmatch(stream())
	if cell == "–" {
		assert.Nil(t, firstID)
		return
	}

	require.NotNil(t, firstID)
	reconnect := sitetest.Set("Last-Event-ID", firstID[1])
	time.Sleep(durationIn(t, cell) - time.Second)
	assert.Contains(t, stream(reconnect), "data: two")

	time.Sleep(2 * time.Second)
	assert.Contains(t, stream(reconnect), "stream_gone")
}

func checkDisconnect(t *testing.T, s comparedService, cell string) {
	causes := make(chan error, 1)
	pod := s.startPod(func(_ http.ResponseWriter, r *http.Request) {
		<-r.Context().Done()
		causes <- context.Cause(r.Context())
	})

	ctx, disconnect := context.WithTimeout(t.Context(), time.Second)
	defer disconnect()
	pod.post(sitetest.Context(ctx))
	start := time.Now()
	cause := <-causes

	switch {
	case time.Since(start) == 0:
		assert.Equal(t, cell, "is cancelled")
	case errors.Is(cause, lock.ErrMaxHold):
		assert.Equal(t, cell, "continues")
	default:
		assert.Equal(t, durationIn(t, cell), time.Since(start))
	}
}

func checkRetryAfter(firstAttempt http.HandlerFunc) func(*testing.T, comparedService, string) {
	return func(t *testing.T, s comparedService, cell string) {
		s.startPod(firstAttempt).post()
		assert.Equal(t, cell, s.startPod(respondWith(http.StatusCreated)).outcome())
	}
}

func checkCrash(t *testing.T, s comparedService, cell string) {
	dying, survivor := s.startPod(workFor(time.Minute)), s.startPod(respondWith(http.StatusCreated))
	dying.postInBackground()
	dying.crash()
	start := time.Now()
	got := survivor.outcome()
	for slices.Contains([]string{"429 busy", "409 in_progress"}, got) && time.Since(start) < time.Minute {
		time.Sleep(100 * time.Millisecond)
		got = survivor.outcome()
	}
	assert.Equal(t, cell, fmt.Sprintf("%s after %.0f s", got, time.Since(start).Seconds()))
}

func checkOutage(t *testing.T, s comparedService, cell string) {
	pod := s.startPod(respondWith(http.StatusCreated))
	pod.post(sitetest.Path("/other"))
	pod.link.Silence()
	defer pod.link.Resume()
	start := time.Now()
	answer := pod.post()
	require.NoError(t, answer.Err)
	assert.Equal(t, cell, fmt.Sprintf("%d within %.0f s", answer.StatusCode, math.Ceil(time.Since(start).Seconds())))
}

// firstTable returns the cells of the first table in text, without backticks.
func firstTable(t *testing.T, text string) (header []string, rows [][]string) {
	for line := range strings.Lines(text) {
		if len(rows) > 0 && line == "\n" {
			break
		}
		if !strings.HasPrefix(line, "| ") {
			continue
		}

		var row []string
		for cell := range strings.SplitSeq(strings.Trim(line, "|\n"), "|") {
			row = append(row, strings.TrimSpace(strings.ReplaceAll(cell, "`", "")))
		}
		rows = append(rows, row)
	}

	require.NotEmpty(t, rows, "the text has no table")
	return rows[0], rows[1:]
}

var (
	writtenDuration = regexp.MustCompile(`(\d+) (s|min|h|days)\b`)
	durationUnits   = map[string]time.Duration{"s": time.Second, "min": time.Minute, "h": time.Hour, "days": 24 * time.Hour}
)

func durationIn(t *testing.T, cell string) time.Duration {
	t.Helper()
	match := writtenDuration.FindStringSubmatch(cell)
	require.NotNil(t, match, "%q has no duration", cell)
	count, err := strconv.Atoi(match[1])
	require.NoError(t, err)
	return time.Duration(count) * durationUnits[match[2]]
}
