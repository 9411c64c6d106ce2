package preset_test

import (
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/resume"
	"github.com/reqlock/reqlock/middleware/slots"
)

func TestSameTextAfterTheFinalEventRunsAgain(t *testing.T) {
	eachChatBackend(t, func(t *testing.T, backend chatBackend) {
		for pod := range 2 {
			model := newScriptedModel()
			close(model.finish)
			s := startChat(t, backend, model, nil)
			require.Equal(t, "first", s.send(chatRequest{user: "ann", id: "first", text: "go on"}).wait())

			second := s.send(chatRequest{pod: pod, user: "ann", id: "second", text: "go on"})
			select { // A request that joins gets the old answer while the handler still runs.
			case <-second.done:
			case <-time.After(300 * time.Millisecond):
			}

			close(model.saved)
			assert.Equal(t, "second", second.wait())
		}
	})
}

func TestDoubleClickRunsOnceIfScriptsCannotPublish(t *testing.T) {
	t.Parallel()
	model, server := newScriptedModel(), redistest.Start(t)
	s := startChat(t, func() (lock.Locker, lock.Locker) { return openServerless(t, server), nil }, model, nil)
	require.True(t, s.send(chatRequest{user: "ann", id: "first", text: "hi"}).begun())
	second := s.send(chatRequest{pod: 1, user: "ann", id: "second", text: "hi"})
	second.begun()
	model.complete()
	assert.Equal(t, "first", second.wait())
}

func TestRetryAfterTheFinalEventGetsTheSameAnswer(t *testing.T) {
	model, locks := newScriptedModel(), memlock.New()
	close(model.finish)
	defer close(model.saved)
	s := startChat(t, func() (lock.Locker, lock.Locker) { return locks, locks }, model, nil)
	require.Equal(t, "first", s.send(chatRequest{user: "ann", id: "first", key: "k", text: "hi"}).wait())
	assert.Equal(t, "first", s.send(chatRequest{user: "ann", id: "retry", key: "k", text: "hi"}).wait())
}

func TestSameTextAfterAStopRunsAgain(t *testing.T) {
	eachChatBackend(t, func(t *testing.T, backend chatBackend) {
		model := newScriptedModel()
		s := startChat(t, backend, model, nil)
		for i := range 6 {
			id := fmt.Sprint("message", i)
			reply := s.send(chatRequest{user: "ann", id: id, text: "hi"})
			require.True(t, reply.begun(), "%s joined a stopped answer", id)
			require.True(t, s.stop(1, "ann", ""))
			defer func() { assert.Equal(t, id+" aborted", reply.wait()) }()
		}
	})
}

func TestRetryOfAStoppedMessageIsInterrupted(t *testing.T) {
	for name, returns := range map[string]func(){"returns": func() {}, "aborts": func() { panic(http.ErrAbortHandler) }} {
		t.Run(name, func(t *testing.T) {
			locks, model := memlock.New(), newScriptedModel()
			handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				model.ServeHTTP(w, r)
				returns()
			})
			var seen guardtest.Events
			s := startChat(t, func() (lock.Locker, lock.Locker) { return locks, locks }, handler, func(lock.Locker) []middleware.Option {
				return []middleware.Option{middleware.WithObserver(seen.Observe)}
			})

			message := chatRequest{user: "ann", id: "first", key: "k", text: "hi"}
			first := s.send(message)
			require.True(t, first.begun())
			require.True(t, s.stop(1, "ann", "k"))
			first.wait()
			guardtest.Await[lock.Released](t, &seen)

			assert.Equal(t, "409 interrupted", s.send(message).wait())
			assert.Len(t, model.runs, 1)

			var warnings strings.Builder
			log := lock.LogTo(slog.New(slog.NewTextHandler(&warnings, &slog.HandlerOptions{Level: slog.LevelWarn})))
			for _, event := range seen.All() {
				log(t.Context(), event)
			}
			assert.Empty(t, warnings.String())
		})
	}
}

// A watchedLog shows the test which logs were opened.
type watchedLog struct {
	*resume.Log
	opened chan middleware.StreamLog
}

func (l watchedLog) Open(ctx context.Context, s middleware.Stream) (middleware.StreamLog, error) {
	log, err := l.Log.Open(ctx, s)
	l.opened <- log
	return log, err
}

func TestReloadInTheSlotQueueGetsTheAnswer(t *testing.T) {
	eachChatBackend(t, func(t *testing.T, backend chatBackend) {
		var pool *slots.Pool
		model, opened := newScriptedModel(), make(chan middleware.StreamLog, 3)
		s := startChat(t, backend, model, func(store lock.Locker) []middleware.Option {
			pool = newPool(t, store, 1)
			log, err := resume.For(store)
			require.NoError(t, err)
			return []middleware.Option{middleware.WithSlots(pool, user), middleware.WithResume(watchedLog{log, opened}, user)}
		})

		slot, err := pool.Acquire(t.Context(), "other")
		require.NoError(t, err)
		defer slot.Release()

		reload := func(q chatRequest) *chatReply {
			sent := s.send(q)
			require.Eventually(t, func() bool { return len(opened) > 0 }, testkit.LongTimeout/2, time.Millisecond, "no log is open")
			sent.leave()
			log, reloaded := <-opened, s.send(chatRequest{pod: 1, user: q.user})
			require.Eventually(t, func() bool { return !log.LastRead().IsZero() }, testkit.LongTimeout/2, time.Millisecond, "the log has no reader")
			return reloaded
		}

		unnamed := reload(chatRequest{user: "ann", id: "a", text: "hi"})
		named := reload(chatRequest{user: "bob", id: "b", key: "b", text: "hi"})
		stopped := reload(chatRequest{user: "eve", id: "e", key: "e", text: "hi"})

		assert.True(t, s.stop(1, "eve", "e"))
		assert.Equal(t, "event interrupted", stopped.wait())

		slot.Release()
		model.complete()
		assert.Equal(t, "a", unnamed.wait())
		assert.Equal(t, "b", named.wait())
		assert.Len(t, model.runs, 2)
	})
}

func newPool(t *testing.T, store lock.Locker, size int) *slots.Pool {
	pool, err := slots.New(store, slots.Config{Name: "model", Size: size, Wait: testkit.LongTimeout})
	require.NoError(t, err)
	return pool
}

func TestNamedStopEndsOnlyItsMessage(t *testing.T) {
	eachChatBackend(t, func(t *testing.T, backend chatBackend) {
		run := func(name string, options func(lock.Locker) []middleware.Option, test func(*testing.T, *chatService, *scriptedModel, func(pod int, key string) *chatReply)) {
			t.Run(name, func(t *testing.T) {
				model := newScriptedModel()
				s := startChat(t, backend, model, options)
				test(t, s, model, func(pod int, key string) *chatReply {
					return s.send(chatRequest{pod: pod, user: name, id: key, key: key, text: key})
				})
			})
		}

		run("running", nil, func(t *testing.T, s *chatService, _ *scriptedModel, send func(int, string) *chatReply) {
			for pod, key := range []string{"a", "b"} {
				reply := send(0, key)
				require.True(t, reply.begun())
				assert.False(t, s.stop(pod, "another user", key))
				assert.True(t, s.stop(pod, "running", `"`+key+`"`))
				assert.Equal(t, key+" aborted", reply.wait())
			}
		})

		run("late", withInterrupt, func(t *testing.T, s *chatService, model *scriptedModel, send func(int, string) *chatReply) {
			first := send(0, "a")
			require.True(t, first.begun())
			second := send(0, "b")
			require.True(t, second.begun())

			assert.False(t, s.stop(0, "late", "a"))
			model.complete()
			assert.Equal(t, "b", second.wait())
		})

		run("early", withInterrupt, func(t *testing.T, s *chatService, model *scriptedModel, send func(int, string) *chatReply) {
			assert.False(t, s.stop(0, "early", "b"))

			first := send(0, "a")
			require.True(t, first.begun())
			assert.Equal(t, "409 interrupted", send(1, "b").wait())

			model.complete()
			assert.Equal(t, "a", first.wait())
			assert.Len(t, model.runs, 1)
		})

		run("waiting", nil, func(t *testing.T, s *chatService, model *scriptedModel, send func(int, string) *chatReply) {
			first := send(0, "a")
			require.True(t, first.begun())

			second, third := send(1, "b"), send(0, "c")
			time.Sleep(100 * time.Millisecond) // The Stops must also work if the messages have not arrived yet.
			s.stop(0, "waiting", "b")
			assert.Equal(t, "409 interrupted", second.wait())

			s.stop(1, "waiting", "c")
			model.complete() // The key is free before the third message has polled.
			assert.Equal(t, "409 interrupted", third.wait())
			assert.Equal(t, "a", first.wait())
			assert.Len(t, model.runs, 1)
		})

		run("ended", nil, func(t *testing.T, s *chatService, model *scriptedModel, send func(int, string) *chatReply) {
			model.complete()
			require.Equal(t, "a", send(0, "a").wait())
			require.Equal(t, "b", send(0, "b").wait())

			assert.False(t, s.stop(1, "ended", "a"))
			assert.Equal(t, "a", send(1, "a").wait(), "a retry gets the record")
			assert.Len(t, model.runs, 2)
		})
	})
}

func TestNamedStopDoesNotTouchAPaymentWithTheSameKey(t *testing.T) {
	locks, paying, paid := memlock.New(), make(chan struct{}), make(chan struct{})
	s := startChat(t, func() (lock.Locker, lock.Locker) { return locks, locks }, newScriptedModel(), nil)
	g, err := preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: keyfuncs.Join(user, keyfuncs.Const("chat"))})
	require.NoError(t, err)

	go func() {
		<-paying
		assert.False(t, s.stop(0, "ann", "k"))
		close(paid)
	}()

	response := post(httplock.Wrap(g)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		close(paying)
		<-paid
		fmt.Fprint(w, context.Cause(r.Context()))
	})), "ann", "k")
	assert.Equal(t, "<nil>", response.Body.String())
}
