package middleware_test

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// photoChat returns a chat request of size bytes.
func photoChat(size int) string {
	const head, tail = `{"id":"c1","stream":true,"messages":[{"content":[{"image_url":{"url":"`, `"}}]}]}`
	return head + strings.Repeat("A", size-len(head)-len(tail)) + tail
}

func postText(body string) *http.Request { return post(strings.NewReader(body)) }

func postGzip(body string) *http.Request {
	var out bytes.Buffer
	zw, _ := gzip.NewWriterLevel(&out, gzip.BestSpeed)
	_, _ = io.WriteString(zw, body)
	_ = zw.Close()
	r := post(&out)
	r.Header.Set("Content-Encoding", "gzip")
	return r
}

func recordResponse(g *middleware.Guard, r *http.Request, next http.HandlerFunc) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	g.Serve(w, r, next)
	return w
}

func bodyKeyGuard(t *testing.T, opts ...middleware.Option) *middleware.Guard {
	g, err := middleware.NewGuard(lock.Open, keyfuncs.JSON("id"), opts...)
	require.NoError(t, err)
	return g
}

func withTokenQuota(opts ...quota.Option) middleware.Option {
	limits := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Tokens(1e9, time.Hour)} }
	return middleware.WithQuota(quota.New(nil, user, limits, opts...))
}

func TestLargestBodyIsReplayed(t *testing.T) {
	g, handler, body := newGuard(t, memlock.New(), withRecords()), numbered(), photoChat(32<<20-1)
	send := func(end string) *httptest.ResponseRecorder {
		r := postText(body + end)
		r.Header.Set("Idempotency-Key", "k")
		return recordResponse(g, r, handler)
	}
	assert.Equal(t, "1", send(" ").Body.String())
	assert.Equal(t, "1", send(" ").Body.String())
	assert.Equal(t, http.StatusUnprocessableEntity, send("\n").Code)
	assert.Contains(t, send("  ").Body.String(), "the limit is 33554432 bytes")
}

func TestBodyKeyFollowsTheGuardsLimit(t *testing.T) {
	for name, c := range map[string]struct {
		opt          middleware.Option
		size, status int
	}{
		"default":              {middleware.WithBodyMemory(0), 2 << 20, 200},
		"at WithMaxBody":       {middleware.WithMaxBody(2 << 20), 2 << 20, 200},
		"above WithMaxBody":    {middleware.WithMaxBody(2 << 20), 2<<20 + 1, 413},
		"never less than 1MiB": {middleware.WithMaxBody(0), 1 << 20, 200},
	} {
		g, body := bodyKeyGuard(t, c.opt), photoChat(c.size)
		assert.Equal(t, c.status, recordResponse(g, postText(body), nothing).Code, name)
		assert.Equal(t, c.status, recordResponse(g, postGzip(body), nothing).Code, name)
	}
	g := bodyKeyGuard(t, middleware.WithBodyMemory(2<<20))
	assert.Equal(t, 413, recordResponse(g, postText(photoChat(2<<20)), nothing).Code, "a body that can never fit")
	assert.Equal(t, 400, recordResponse(g, postText(`{"id":"`+strings.Repeat("k", 1<<20+1)+`"}`), nothing).Code, "a huge key")
}

// stallUpload starts a request that declares size bytes and stalls after sent bytes. The result ends it.
func stallUpload(g *middleware.Guard, size, sent int) (end func()) {
	body, client := io.Pipe()
	r := post(io.MultiReader(strings.NewReader(photoChat(size)[:sent]), body))
	r.ContentLength = int64(size)
	go recordResponse(g, r, nothing)
	synctest.Wait()
	return func() {
		client.CloseWithError(io.ErrUnexpectedEOF)
		synctest.Wait()
	}
}

func TestBodyMemoryBoundsEveryReader(t *testing.T) {
	const size = 2 << 20
	synctest.Test(t, func(t *testing.T) {
		bound := middleware.WithBodyMemory(2 * size)
		for name, c := range map[string]struct {
			guard   *middleware.Guard
			request func(string) *http.Request
		}{
			"key":              {bodyKeyGuard(t, bound), postText},
			"decompressed key": {bodyKeyGuard(t, bound), postGzip},
			"replay":           {newGuard(t, lock.Open, bound, withRecords()), postText},
			"join":             {newGuard(t, lock.Open, bound, middleware.WithJoin(join.New(nil))), postText},
			"quota":            {newGuard(t, lock.Open, bound, withTokenQuota()), postText},
		} {
			status := func(size int) int { return recordResponse(c.guard, c.request(photoChat(size)), nothing).Code }
			end := stallUpload(c.guard, size, 1)
			assert.Equal(t, 200, status(size), "%s: a declared length takes no memory", name)
			end()
			end = stallUpload(c.guard, size, size-1)
			assert.Equal(t, 503, status(size), name)
			assert.Equal(t, 200, status(1000), name)
			end()
			assert.Equal(t, 200, status(size), "%s: the memory is free again", name)
		}
	})
}

func TestLargeBodyIsFreedWhenTheHandlerHasReadIt(t *testing.T) {
	streamed := photoChat(2 << 20)
	for name, body := range map[string]string{"with stream_options": streamed, "unchanged": strings.Replace(streamed, "true", "null", 1)} {
		var buffer weak.Pointer[byte]
		estimate := quota.WithEstimate(func(r *http.Request, body []byte) quota.Estimate {
			buffer = weak.Make(&body[0])
			return quota.Estimate{}
		})
		g := bodyKeyGuard(t, middleware.WithBodyMemory(4<<20), withTokenQuota(estimate), withRecords(), middleware.WithJoin(join.New(nil)))
		another := func() int { return recordResponse(g, postText(body+" "), nothing).Code }
		w := recordResponse(g, postText(body), func(w http.ResponseWriter, r *http.Request) {
			before := another()
			_, err := io.CopyN(io.Discard, r.Body, r.ContentLength)
			require.NoError(t, err)
			runtime.GC()
			assert.Nil(t, buffer.Value(), name)
			fmt.Fprint(w, before, another())
		})
		assert.Equal(t, "503 200", w.Body.String(), name)
	}
}

func TestUncomparedBodiesAreReported(t *testing.T) {
	var seen guardtest.Events
	g := newGuard(t, memlock.New(), middleware.WithMaxBody(4), middleware.WithJoin(join.New(nil)), withTokenQuota(), middleware.WithObserver(seen.Observe))
	recordResponse(g, postText("too long"), nothing)
	recordResponse(g, post(io.MultiReader(strings.NewReader("ok"))), nothing)
	assert.Subset(t, guardtest.Of[lock.Unprotected](&seen), []lock.Unprotected{
		{Feature: "guard", Cause: "body_too_large"},
		{Feature: "quota", Cause: "body_too_large"},
		{Feature: "join", Cause: "body_length_unknown"},
	})
}

func TestBodyMemoryWithoutAUnitIsRejected(t *testing.T) {
	_, err := middleware.NewGuard(lock.Open, user, middleware.WithBodyMemory(256))
	assert.ErrorContains(t, err, "WithBodyMemory: 256 bytes")
}
