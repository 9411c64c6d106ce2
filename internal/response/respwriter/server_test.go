package respwriter

import (
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/felixge/httpsnoop"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// These tests fail if a version of Go changes the private state that server.go reads.

func TestEachPrivateFieldIsChecked(t *testing.T) {
	require.NoError(t, CheckNetHTTP())

	source, err := os.ReadFile("server.go")
	require.NoError(t, err)
	read := make(map[string]bool)
	for _, call := range regexp.MustCompile(`resp\.field\("([\w", ]+)"`).FindAllStringSubmatch(string(source), -1) {
		read[strings.ReplaceAll(call[1], `", "`, ".")] = true
	}
	assert.Equal(t, slices.Sorted(maps.Keys(read)), slices.Sorted(maps.Keys(ResponseFields)))
}

func TestFieldOfAnotherTypeFailsTheCheck(t *testing.T) {
	original := ResponseFields["status"]
	defer func() { ResponseFields["status"] = original }()

	ResponseFields["status"] = reflect.TypeFor[int32]()
	assert.EqualError(t, CheckNetHTTP(), "http.response has no field status of type int32")
}

// serveInTurn sends one request to each handler, on one connection, and waits until it has returned.
func serveInTurn(t *testing.T, http2 bool, handlers ...http.HandlerFunc) {
	next := make(chan http.HandlerFunc, 1)
	returned := make(chan struct{}, 1)
	srv := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer func() { returned <- struct{}{} }()
		(<-next)(w, r)
	}))
	srv.EnableHTTP2 = http2
	srv.StartTLS()
	defer srv.Close()

	for _, h := range handlers {
		next <- h
		resp, err := srv.Client().Get(srv.URL)
		require.NoError(t, err)
		<-returned
		require.NoError(t, resp.Body.Close())
	}
}

func TestResponseShowsItsProgress(t *testing.T) {
	serveInTurn(t, false, func(w http.ResponseWriter, _ *http.Request) {
		resp := exposedResponse(w)
		assert.True(t, resp.unsent())
		assert.False(t, resp.hasStatus())

		_, _ = w.Write(make([]byte, 3000)) // overflows the first buffer
		assert.True(t, resp.unsent())
		assert.True(t, resp.showsSuccess())

		w.(http.Flusher).Flush()
		assert.False(t, resp.unsent())
		assert.False(t, resp.hijacked())

		conn, _, _ := w.(http.Hijacker).Hijack()
		defer conn.Close()
		assert.True(t, resp.hijacked())
		assert.Same(t, conn, resp.conn())
	})
}

func TestResponseShowsItsEnd(t *testing.T) {
	var resp serverResponse
	var request *http.Request
	first := func(w http.ResponseWriter, r *http.Request) {
		resp, request = exposedResponse(w), r.Clone(r.Context())
		w.WriteHeader(http.StatusServiceUnavailable)
		assert.False(t, resp.finished())
		assert.False(t, resp.connectionIsReused())
	}
	var next serverResponse
	second := func(w http.ResponseWriter, _ *http.Request) { next = exposedResponse(w) }
	serveInTurn(t, false, first, second)

	assert.True(t, resp.finished())
	assert.True(t, resp.connectionIsReused())
	assert.False(t, resp.showsSuccess())
	assert.False(t, resp.belongsToAnother(request))
	assert.True(t, next.belongsToAnother(request))
}

func TestLoanEndsWithItsResponse(t *testing.T) {
	for _, http2 := range []bool{false, true} {
		var loan Loan
		var protected http.ResponseWriter
		first := func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Outer", "kept")
			borrowed := make(chan Loan)
			go func() { borrowed <- Borrow(w, r) }()
			loan = <-borrowed
			protected = loan.Protect(w)

			assert.NoError(t, loan.CheckHTTP2(), r.Proto)
			assert.False(t, loan.server.finished(), r.Proto)
		}
		serveInTurn(t, http2, first)

		require.Eventually(t, loan.Ended, time.Minute, time.Millisecond)
		_, err := io.WriteString(protected, "late")
		assert.ErrorIs(t, err, http.ErrHandlerTimeout)
		assert.ErrorIs(t, http.NewResponseController(protected).Flush(), http.ErrHandlerTimeout)
		_, err = io.Copy(protected, io.LimitReader(strings.NewReader("late"), 4)) // calls ReadFrom on HTTP/1
		assert.ErrorIs(t, err, http.ErrHandlerTimeout)
		assert.Equal(t, "kept", protected.Header().Get("Outer"))
	}
}

func TestSecondGoroutineIsRecognized(t *testing.T) {
	var deep func(r *http.Request, frames int) bool
	deep = func(r *http.Request, frames int) bool {
		if frames == 0 {
			return OnSecondGoroutine(r)
		}
		return deep(r, frames-1)
	}

	for _, http2 := range []bool{false, true} {
		serveInTurn(t, http2, func(_ http.ResponseWriter, r *http.Request) {
			assert.False(t, deep(r, 500), r.Proto)

			second := make(chan bool)
			go func() { second <- OnSecondGoroutine(r) }()
			assert.True(t, <-second, r.Proto)
		})
	}
}

// A bufferingWriter has a second writer before the server's.
type bufferingWriter struct {
	*httptest.ResponseRecorder
	server http.ResponseWriter
}

func TestResponseIsFoundBehindPrivateFields(t *testing.T) {
	hide := func(w http.ResponseWriter) *bufferingWriter { return &bufferingWriter{httptest.NewRecorder(), w} }

	serveInTurn(t, false, func(w http.ResponseWriter, _ *http.Request) {
		for name, wrapped := range map[string]http.ResponseWriter{
			"one wrapper": hide(w),
			"httpsnoop":   hide(httpsnoop.Wrap(w, httpsnoop.Hooks{})),
			"outer guard": hide(new(Writer).Wrap(hide(w), nil)),
		} {
			assert.True(t, findResponse(wrapped).found(), name)
			assert.False(t, exposedResponse(wrapped).found(), name)
			assert.Zero(t, testing.AllocsPerRun(1000, func() { findResponse(wrapped).finished() }), name)
		}
	})

	cycle := hide(nil)
	cycle.server = cycle
	assert.False(t, findResponse(cycle).found())
}
