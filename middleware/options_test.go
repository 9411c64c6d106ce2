package middleware_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/resume"
)

func TestNewGuardRejectsInvalidArguments(t *testing.T) {
	tests := []struct {
		name string
		l    lock.Locker
		key  keyfuncs.Func
		opt  middleware.Option
		want string
	}{
		{"no Locker", nil, user, middleware.WithWait(0), "the lock.Locker is nil"},
		{"a nil pointer as Locker", (*memlock.Locker)(nil), user, middleware.WithWait(0), "the lock.Locker is nil"},
		{"no key", memlock.New(), nil, middleware.WithWait(0), "the key function is nil"},
		{"nil option", memlock.New(), user, nil, "option 1 of 1 is nil"},
		{"negative TTL", memlock.New(), user, middleware.WithTTL(-time.Second), "WithTTL: lock: TTL of -1s"},
		{"TTL too short", memlock.New(), user, middleware.WithTTL(lock.MinTTL - 1), "WithTTL: lock: TTL of 49.999999ms"},
		{"negative wait", memlock.New(), user, middleware.WithWait(-time.Second), "WithWait: lock: Wait of -1s"},
		{"negative queue", memlock.New(), user, middleware.WithMaxQueue(-1), "WithMaxQueue: lock: MaxQueue of -1"},
		{"negative hold", memlock.New(), user, middleware.WithMaxHold(-time.Second), "WithMaxHold: -1s"},
		{"TTL too long", memlock.New(), user, middleware.WithTTL(lock.MaxTTL + 1), "WithTTL: lock: TTL of 24h0m0.000000001s"},
		{"wait without a unit", memlock.New(), user, middleware.WithWait(3), "WithWait: lock: Wait of 3ns is less than a millisecond: is the unit missing?"},
		{"hold without a unit", memlock.New(), user, middleware.WithMaxHold(30), "WithMaxHold: 30ns is less than any handler takes: is the unit missing?"},
		{"negative detach limit", memlock.New(), user, middleware.WithDetach(-time.Second), "WithDetach: -1s: must not be negative"},
		{"detach limit without a unit", memlock.New(), user, middleware.WithDetach(30), "WithDetach: 30ns is less than a millisecond: is the unit missing?"},
		{"nil skip", memlock.New(), user, middleware.WithSkip(nil), "WithSkip: the function is nil"},
		{"nil deny", memlock.New(), user, middleware.WithDeny(nil), "WithDeny: the function is nil"},
		{"nil Sharer", memlock.New(), user, middleware.WithJoin(nil), "WithJoin: the Sharer is nil"},
		{"a nil pointer as Sharer", memlock.New(), user, middleware.WithJoin((*join.Sharer)(nil)), "WithJoin: the Sharer is nil"},
		{"nil fingerprint", memlock.New(), user, middleware.WithFingerprint(nil), "WithFingerprint: the function is nil"},
		{"nil caller", memlock.New(), user, middleware.WithCaller(nil), "WithCaller: the function is nil"},
		{"wildcard header", memlock.New(), user, middleware.WithIgnoredHeaders("X-*"), `WithIgnoredHeaders: "X-*" is not a header name`},
		{"negative body", memlock.New(), user, middleware.WithMaxBody(-1), "WithMaxBody: -1: must not be negative"},
		{"body memory without a unit", memlock.New(), user, middleware.WithBodyMemory(256), "WithBodyMemory: 256 bytes"},
		{"no grace", memlock.New(), user, middleware.WithInterrupt(0), "WithInterrupt"},
		{"negative grace", memlock.New(), user, middleware.WithInterrupt(-time.Second), "WithInterrupt"},
		{"grace without a unit", memlock.New(), user, middleware.WithInterrupt(time.Microsecond), "WithInterrupt"},
		{"nil observer", memlock.New(), user, middleware.WithObserver(nil), "WithObserver: the observer is nil"},
	}

	var everything []middleware.Option
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			g, err := middleware.NewGuard(tt.l, tt.key, tt.opt)
			assert.Nil(t, g)
			require.ErrorContains(t, err, "middleware: "+tt.want)
		})
		everything = append(everything, tt.opt)
	}

	t.Run("all errors together", func(t *testing.T) {
		_, err := middleware.NewGuard((*memlock.Locker)(nil), nil, everything...)
		require.Error(t, err)
		for _, tt := range tests[3:] {
			want := strings.Replace(tt.want, "option 1 of 1", fmt.Sprint("option 4 of ", len(tests)), 1)
			assert.ErrorContains(t, err, want)
		}
		assert.ErrorContains(t, err, "the lock.Locker is nil")
		assert.ErrorContains(t, err, "the key function is nil")
	})
}

func TestOptionsReachTheLocker(t *testing.T) {
	tests := []struct {
		name string
		opts []middleware.Option
		want lock.Options
	}{
		{"defaults", nil, lock.Options{Wait: middleware.DefaultWait}},
		{"reject immediately", []middleware.Option{middleware.WithWait(0)}, lock.Options{}},
		{"the wait may exceed the TTL", []middleware.Option{middleware.WithTTL(time.Second), middleware.WithWait(time.Minute)}, lock.Options{TTL: time.Second, Wait: time.Minute}},
		{"queue", []middleware.Option{middleware.WithMaxQueue(7)}, lock.Options{Wait: middleware.DefaultWait, MaxQueue: 7}},
		{"the last wins", []middleware.Option{middleware.WithWait(time.Second), middleware.WithWait(time.Minute)}, lock.Options{Wait: time.Minute}},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			locks := &stub{}
			send(t, newGuard(t, locks, tt.opts...), nothing)
			assert.Equal(t, tt.want, locks.options)
		})
	}
}

func TestMismatchedSetUpsWarn(t *testing.T) {
	server := redistest.Start(t)
	store := sitetest.OpenLocks(t, server)
	mutexes, err := redsynclock.New(server.Client())
	require.NoError(t, err)
	defer mutexes.Close()

	problems := func(locks lock.Locker, opts ...middleware.Option) string {
		var seen guardtest.Events
		httplock.New(locks, keyfuncs.Path, append(opts, middleware.WithObserver(seen.Observe))...)
		return seen.Problems()
	}

	assert.Equal(t, "replay/local_store", problems(mutexes, middleware.WithReplay(replay.New(nil, time.Hour))))
	assert.Equal(t, "resume/local_store", problems(mutexes, middleware.WithResume(resume.New(nil), keyfuncs.Path)))
	assert.Equal(t, "quota/local_store", problems(store, withLimit()))
	assert.Equal(t, "join/other_locker", problems(mutexes, middleware.WithJoin(join.New(store))))
	assert.Equal(t, "replay/local_locks", problems(memlock.New(), middleware.WithReplay(replay.New(store, time.Hour))))
	assert.Equal(t, "replay/no_locks", problems(lock.Open, middleware.WithReplay(replay.New(store, time.Hour))))
	assert.Empty(t, problems(memlock.New(), withRecords(), middleware.WithFallback(lock.Open)))
	assert.Equal(t, "quota/repeated_option", problems(memlock.New(), withLimit(), withLimit()))
	assert.Empty(t, problems(mutexes, middleware.WithJoin(join.New(nil)), middleware.WithReplay(replay.New(store, time.Hour))))
}
