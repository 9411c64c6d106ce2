package middleware_test

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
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
