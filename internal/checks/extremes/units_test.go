package extremes_test

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/resume"
)

func TestDurationWithoutUnitWarnsOnce(t *testing.T) {
	const dayInMillis = 86_400_000

	for _, tt := range []struct {
		name     string
		newGuard guardFunc
		want     string // a part of the warning, or "" for none
	}{
		{"keep", recording(math.MaxInt32), "the lifetime of records is 2.147483647s"},
		{"unsigned keep", recording(math.MaxUint32), "the lifetime of records is 4.294967295s"},
		{"WithUnkeyed", recording(time.Hour, replay.WithUnkeyed(dayInMillis)), "replay.WithUnkeyed or DoubleClick's Window is 86.4ms"},
		{"replay.WithDetach", recording(time.Hour, replay.WithDetach(30)), "replay.WithDetach is 30ns"},
		{"resume.WithDetach", logging(resume.WithDetach(math.MaxInt32)), "resume.WithDetach is 2.147483647s"},
		{"middleware.WithDetach", with(middleware.WithDetach(math.MaxInt32)), "middleware.WithDetach is 2.147483647s"},
		{"Chat", chat(math.MaxInt32), "the lifetime of records is 2.147483647s"},
		{"DoubleClick", doubleClick(math.MaxInt32), "DoubleClick's Window is 2.147483647s"},
		{"Payments", payments(math.MaxInt32), "the lifetime of records is 2.147483647s"},
		{"Webhook", webhook(math.MaxInt32), "the lifetime of records is 2.147483647s"},

		{"zero", recording(time.Hour, replay.WithDetach(0), replay.WithUnkeyed(0)), ""},
		{"whole milliseconds", recording(time.Second, replay.WithDetach(5*time.Millisecond)), ""},
		{"the result of a division", recording(time.Minute/7, replay.WithUnkeyed(time.Second/3)), ""},
		{"a wait, which fails visibly", with(middleware.WithWait(math.MaxInt32)), ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var events guardtest.Events
			_, err := tt.newGuard(memlock.New(), middleware.WithObserver(events.Observe))
			require.NoError(t, err)

			if tt.want == "" {
				assert.Empty(t, events.All())
				return
			}
			assertOneWarning(t, &events, "missing_unit", tt.want)
		})
	}

	t.Run("once.New", func(t *testing.T) {
		var events guardtest.Events
		_, err := once.New(memlock.New(), "job", math.MaxInt32, once.WithObserver(events.Observe))
		require.NoError(t, err)
		assertOneWarning(t, &events, "missing_unit", "keep is 2.147483647s")
	})

	t.Run("WithRestartGrace", func(t *testing.T) {
		var events guardtest.Events
		locks, err := redislock.New(redistest.Start(t).Client(), redislock.WithRestartGrace(30), redislock.WithObserver(events.Observe))
		require.NoError(t, err)
		require.NoError(t, locks.Close())
		assertOneWarning(t, &events, "seems to lack its unit", "WithRestartGrace is 30ns")
	})
}

func assertOneWarning(t *testing.T, events *guardtest.Events, cause, argument string) {
	t.Helper()
	warnings := guardtest.Of[lock.Degraded](events)
	require.Len(t, warnings, 1)
	assert.ErrorContains(t, warnings[0].Err, cause)
	assert.ErrorContains(t, warnings[0].Err, argument)
}
