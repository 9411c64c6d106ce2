package stacks_test

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

var ignoreEvents = middleware.WithObserver(func(context.Context, lock.Event) {})

// A shortEnding is what happens around the handler's write. A stop is a lost lease, because every guard
// can lose one.
type shortEnding string

const (
	returns      shortEnding = "normal"
	stoppedFirst shortEnding = "stopped before the write"
	stoppedAfter shortEnding = "stopped after the write"
	interrupted  shortEnding = "interrupted before the write"
	panicsAfter  shortEnding = "panic after the write"
	abortsAfter  shortEnding = "ErrAbortHandler after the write"
)

var shortEndings = []shortEnding{returns, stoppedFirst, stoppedAfter, interrupted, panicsAfter, abortsAfter}

type shortCase struct {
	stack   *shortStack
	handler *shortHandler
	ending  shortEnding
	guard   *shortGuard
}

func (c shortCase) isStopped() bool {
	return c.ending == stoppedFirst || c.ending == stoppedAfter || c.ending == interrupted
}

// A shortResult is what a browser has received and caused.
type shortResult struct {
	Status  int // 0 if no header has arrived
	Header  http.Header
	Body    string
	Aborted bool
	Runs    int32
}

var denialStatuses = map[middleware.Reason]int{middleware.Lost: 503, middleware.Interrupted: 409, middleware.Failed: 500}

func (r shortResult) isDenial(reason middleware.Reason) bool {
	return !r.Aborted && r.Status == denialStatuses[reason] && gjson.Get(r.Body, "error.code").Str == string(reason)
}

// TestShortResponses compares each guarded route with the same route without a guard. It is serial,
// because awaitFollower reads the stacks of the whole process.
func TestShortResponses(t *testing.T) {
	site := startShortSite(t)
	for _, stack := range shortStacks {
		for _, handler := range shortHandlers {
			if handler.http == nil && !stack.isGin() {
				continue
			}
			for _, ending := range shortEndings {
				t.Run(fmt.Sprintf("%s/%s/%s", stack.name, handler.name, ending), func(t *testing.T) {
					site.compareGuards(t, shortCase{stack, handler, ending, new(shortGuard)})
				})
			}
		}
	}
}

func (site *shortSite) compareGuards(t *testing.T, c shortCase) {
	unguarded := site.run(t, c)
	for _, c.guard = range shortGuards {
		got := site.run(t, c)
		for _, found := range c.deviations(got, unguarded) {
			accepted := slices.ContainsFunc(acceptedDifferences, func(d difference) bool { return d.kind == found && d.applies(c) })
			assert.True(t, accepted, "%s: %s\nguarded:   %+v\nunguarded: %+v", c.guard.name, found, got, unguarded)
		}
	}
}

// A deviation is a rule that a result breaks.
type deviation string

const (
	repeated     deviation = "the handler ran more often"
	changed      deviation = "the status or the body has changed"
	otherHeaders deviation = "the headers have changed"
	falseSuccess deviation = "the client sees a success that did not happen"
	wrongEnding  deviation = "the response has the wrong ending"
)

func (c shortCase) deviations(got, unguarded shortResult) (found []deviation) {
	if got.Runs > unguarded.Runs {
		found = append(found, repeated)
	}

	same := got.Status == unguarded.Status && got.Body == unguarded.Body && got.Aborted == unguarded.Aborted
	if c.ending == returns {
		if !same {
			found = append(found, changed)
		}
		if !assert.ObjectsAreEqual(unguarded.Header, got.Header) {
			found = append(found, otherHeaders)
		}
		return found
	}

	showsSuccess := got.Status >= 200 && got.Status < 400
	if showsSuccess && (got.Aborted || c.ending == abortsAfter || got.Status != c.handler.status) {
		found = append(found, falseSuccess)
	}
	if got.Runs == 1 && !c.endsCorrectly(got, same) {
		found = append(found, wrongEnding)
	}
	return found
}

// endsCorrectly checks the response of a handler that was stopped or has panicked. same tells whether
// the route without a guard has that response too.
func (c shortCase) endsCorrectly(got shortResult, same bool) bool {
	h := c.handler
	late := c.ending == stoppedFirst || c.ending == interrupted
	compressed := c.stack.compressesInside() && !c.guard.records
	onlyNoted := c.stack.isGin() && !h.hasBody && !compressed // gin writes a status with the body.
	emptyGzip := c.stack == httpInnerGzip && compressed && h.isEmptyOK() && c.isStopped()
	written := (h.status != 0 && !onlyNoted) || emptyGzip
	headerIsWhole := h.status == http.StatusNoContent

	// The denial for a handler that has written nothing, and the one that replaces a response.
	usual, replacement := middleware.Lost, middleware.Failed
	if c.ending == interrupted {
		usual = middleware.Interrupted
	}
	if c.ending == interrupted && !c.guard.follower {
		replacement = middleware.Interrupted
	}

	switch {
	case c.guard.keyed && !c.guard.follower: // An abort sends no byte, so that the client repeats.
		return !got.Aborted || got.Status == 0
	case c.guard.keyed:
		return !got.Aborted
	case c.ending == abortsAfter:
		return got.isDenial(middleware.Failed)
	case c.ending == stoppedFirst && ((h == writesJSON && !compressed) || headerIsWhole):
		return same
	case late && (h.status >= 400 || (h.isEmptyOK() && !emptyGzip)):
		return got.isDenial(usual)
	case c.ending == panicsAfter && (!written || headerIsWhole): // The panic is left to outer middleware.
		return same || (c.guard.joins && got.isDenial(middleware.Failed))
	case !written:
		return got.isDenial(usual)
	case headerIsWhole:
		return same
	}
	return got.isDenial(replacement)
}

// A difference is a deviation that some cases may have.
type difference struct {
	kind    deviation
	applies func(shortCase) bool
}

var acceptedDifferences = []difference{
	// A webhook's sender must deliver an unfinished event again.
	{repeated, func(c shortCase) bool { return c.guard.webhook && c.ending != returns }},
	// A follower runs the handler itself if its leader leaves the response to gin's outer middleware.
	{repeated, func(c shortCase) bool { return c.guard.follower && c.stack.isGin() && c.handler.status == 0 }},
	// The guard cannot reach the connection, and warns.
	{repeated, func(c shortCase) bool { return c.stack == hidesConnection && c.ending != returns }},
	{wrongEnding, func(c shortCase) bool { return c.stack == hidesConnection && c.ending == panicsAfter }},

	// Replay must read the response, so it switches an inner compressor off.
	{otherHeaders, func(c shortCase) bool { return c.guard.records && c.stack.compressesInside() }},
	// Inside recovery, gin-contrib/gzip turns a panic before the body into a 2xx, also without a guard.
	{falseSuccess, gzipHidesPanic},
	{wrongEnding, gzipHidesPanic},
	// Inside the guard, gin-contrib/gzip ends a response that it does not compress, and adds a length.
	{wrongEnding, func(c shortCase) bool {
		return c.stack == ginInnerGzip && (!c.handler.hasBody || c.handler.status >= 400)
	}},
	// gin-contrib/timeout hides the denial from error middleware, which adds a second body.
	{wrongEnding, func(c shortCase) bool { return c.stack == ginTimeout && c.isStopped() && c.handler.name == "c.Error" }},
	// Behind a buffer, gin's writer reports no body. See "Rare cases" in package ginlock.
	{wrongEnding, bufferHidesBody},
	{falseSuccess, func(c shortCase) bool { return bufferHidesBody(c) && c.stack == ginTimeout && c.isStopped() }},
}

func bufferHidesBody(c shortCase) bool {
	return c.guard.plain && c.stack.isGin() && c.stack.buffers && c.handler.hasBody
}

func gzipHidesPanic(c shortCase) bool {
	onGinsWriter := c.stack == ginMinLength || (c.stack == ginInnerGzip && c.guard.plain)
	return onGinsWriter && c.ending == panicsAfter && !c.handler.hasBody && c.handler.status < 300
}

// A shortSite serves one route after another.
type shortSite struct {
	url    string
	client *http.Client
	route  atomic.Pointer[http.Handler]
	active sync.RWMutex // read-locked by each running request
}

func startShortSite(t *testing.T) *shortSite {
	site := new(shortSite)
	site.url, site.client = startServer(t, http1, "", http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		site.active.RLock()
		defer site.active.RUnlock()
		if r.Method == http.MethodPost {
			(*site.route.Load()).ServeHTTP(w, r)
		}
	}))
	site.client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return site
}

// run serves the route of c, and sends one request on a reused connection.
func (site *shortSite) run(t *testing.T, c shortCase) shortResult {
	locks := &latestLease{Losable: guardtest.NewLosable()}
	var guards []*middleware.Guard
	for _, newGuard := range c.guard.layers {
		g, err := newGuard(locks)
		require.NoError(t, err)
		guards = append(guards, g)
	}

	var runs atomic.Int32
	leading := make(chan struct{})
	site.route.Store(new(c.stack.route(guards, c.handler, func(r *http.Request, write func()) {
		if run := runs.Add(1); run == 1 && c.guard.follower {
			close(leading)
			awaitFollower(t)
		}
		c.end(write, func(cause error) { locks.stop(r.Context(), cause) })
	})))

	var leader sync.WaitGroup
	if c.guard.follower {
		site.client.CloseIdleConnections() // On a new connection, the leader does not repeat.
		leader.Go(func() { site.post(c) })
		<-leading
	}

	require.NoError(t, sitetest.Read(site.client.Get(site.url)).Err) // leaves an idle connection
	result := site.post(c)
	leader.Wait()

	site.active.Lock()
	defer site.active.Unlock()
	site.client.CloseIdleConnections()
	result.Runs = runs.Load()
	return result
}

// end calls write, and causes the ending of c.
func (c shortCase) end(write func(), stop func(cause error)) {
	switch c.ending {
	case stoppedFirst:
		stop(lock.ErrExpired)
	case interrupted:
		stop(lock.ErrInterrupted)
	}

	write()

	switch c.ending {
	case stoppedAfter:
		stop(lock.ErrExpired)
	case panicsAfter:
		panic("broken")
	case abortsAfter:
		panic(http.ErrAbortHandler)
	}
}

// latestLease is a Locker that remembers its latest lease, which WithMaxHold hides from the handler.
type latestLease struct {
	guardtest.Losable
	latest atomic.Value
}

func (l *latestLease) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	lease, err := l.Losable.Acquire(ctx, key, o)
	if err == nil {
		l.latest.Store(lease)
	}
	return lease, err
}

// stop ends that lease, if there is one, and waits until the handler is cancelled.
func (l *latestLease) stop(handler context.Context, cause error) {
	if lease, ok := l.latest.Load().(lock.Lease); ok {
		guardtest.Lose(lease.Context(), cause)
		<-handler.Done()
	}
}

func (site *shortSite) post(c shortCase) shortResult {
	answer := sitetest.Post(site.client, site.url, sitetest.Set(userHeader, "u"), func(r *http.Request) {
		// net/http does not send an empty header, but then repeats a POST as a browser does.
		r.Header["Idempotency-Key"] = nil
		if c.guard.keyed {
			r.Header.Set("Idempotency-Key", "k")
		}
	})
	if answer.Response == nil {
		return shortResult{Aborted: true}
	}

	answer.Header.Del("Date")
	answer.Header.Del(middleware.RoleHeader)
	return shortResult{Status: answer.StatusCode, Header: answer.Header, Body: answer.Text, Aborted: answer.Err != nil}
}

// awaitFollower waits until a request follows a leader. A follower has no visible effect before the response.
func awaitFollower(t *testing.T) {
	stacks := make([]byte, 1<<20)
	assert.Eventually(t, func() bool {
		return bytes.Contains(stacks[:runtime.Stack(stacks, true)], []byte("join.(*viewer).follow("))
	}, timeout, time.Millisecond)
}

func TestInnerAbortDoesNotReachTheNextRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		outer := ginlock.New(locks, keyfuncs.Const("a"), middleware.WithJoin(join.New(nil)), middleware.WithMaxHold(time.Second), ignoreEvents)
		inner := ginlock.New(locks, keyfuncs.Const("b"), ignoreEvents)

		router := gin.New()
		router.Use(ginGzip, ginRecovery)
		router.POST("/", outer, inner, func(c *gin.Context) {
			<-c.Request.Context().Done()
			c.Data(http.StatusNotFound, "text/plain", []byte("not found"))
		})
		router.POST("/next", func(c *gin.Context) {
			time.Sleep(2 * time.Second)
			c.String(http.StatusOK, "next")
		})
		srv := sitetest.Serve(t, router, false)

		stopped := sitetest.Post(srv.Client(), srv.URL)
		require.NoError(t, stopped.Err)
		assert.GreaterOrEqual(t, stopped.StatusCode, http.StatusBadRequest)

		next := sitetest.Post(srv.Client(), srv.URL+"/next")
		assert.NoError(t, next.Err)
		assert.Equal(t, "next", next.Text)
	})
}
