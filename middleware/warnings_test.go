package middleware_test

import (
	"net/http"
	"reflect"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/response/respwriter"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/resume"
	"github.com/reqlock/reqlock/middleware/testdata/fasthttpadaptor"
)

func TestGuardWarnsOnceUnderFasthttp(t *testing.T) {
	var seen guardtest.Events
	observer := middleware.WithObserver(seen.Observe)
	send(t, newGuard(t, memlock.New(), observer), nothing)
	assert.Empty(t, seen.Problems())

	g := newGuard(t, memlock.New(), observer)
	adapted := fasthttpadaptor.Wrap(func() { assert.Equal(t, http.StatusOK, send(t, g, nothing).Code) })
	adapted()
	adapted()
	assert.Equal(t, "guard/fasthttp", seen.Problems())
}

func TestGuardWarnsOnceIfNetHTTPLacksAField(t *testing.T) {
	respwriter.ResponseFields["conn.renamed"] = reflect.TypeFor[bool]()
	defer delete(respwriter.ResponseFields, "conn.renamed")

	var seen guardtest.Events
	g := newGuard(t, memlock.New(), middleware.WithObserver(seen.Observe))
	assert.Equal(t, http.StatusOK, send(t, g, nothing).Code)
	assert.Equal(t, "guard/unknown_net_http", seen.Problems())
}

// A Recorder can embed one that is set later. Only a wrapped Locker skips the check of its store.
func TestGuardWithoutAPresetDoesNotReadItsRecorderAtStartUp(t *testing.T) {
	wrapped := struct{ lock.Locker }{memlock.New()}
	unset := &struct{ *replay.Recorder }{}
	assert.NotPanics(t, func() { newGuard(t, wrapped, middleware.WithReplay(unset)) })
}

func TestGuardStartsWithAResumerThatEmbedsAnUnsetLog(t *testing.T) {
	unset := &struct{ *resume.Log }{}
	assert.NotPanics(t, func() { newGuard(t, memlock.New(), middleware.WithResume(unset, keyfuncs.Const("ann"))) })
}
