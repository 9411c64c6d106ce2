package replay_test

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// A replay is one command, a first request five, and those that share its response
// none.
func TestNumberOfRedisCommands(t *testing.T) {
	for _, joined := range []bool{false, true} {
		t.Run(fmt.Sprint("join=", joined), func(t *testing.T) {
			locks, server := openLocks(t)
			p := setup{locks: locks}
			if joined {
				p.guard = append(p.guard, middleware.WithJoin(join.New(locks)))
			}
			p.handler = counting()
			s := serve(t, p)
			s.get(key("warm")) // scripts are loaded, the inbox is opened
			s.get(key("warm"))

			m := server.Monitor(t)
			s.get(key("k"))
			calls := m.Stop().TopLevel().WithoutSetUp()
			require.Len(t, calls, 5, "%v", calls)
			require.Len(t, calls.Named("get"), 1)
			require.Len(t, calls.Named("evalsha"), 4)

			m = server.Monitor(t)
			s.get(key("k"))
			calls = m.Stop().TopLevel().WithoutSetUp()
			require.Len(t, calls, 1, "%v", calls)
			require.Len(t, calls.Named("get"), 1)
		})
	}
}

// Requests that look for the same record at the same time look once.
func TestLookUpsAreShared(t *testing.T) {
	locks, line, server := farLocks(t, redislock.WithTimeout(testkit.LongTimeout))
	s := serve(t, setup{locks: locks, handler: counting()})
	s.get(key("k"))
	line.Delay(50 * time.Millisecond) // so that others come while one looks
	m := server.Monitor(t)
	const n = 200
	start := make(chan struct{})
	var all sync.WaitGroup
	for range n {
		all.Go(func() {
			<-start
			assert.True(t, s.send(key("k")).replayed())
		})
	}
	close(start)
	all.Wait()
	calls := m.Stop().TopLevel().WithoutSetUp()
	require.Len(t, calls.Named("get"), len(calls))
	require.Less(t, len(calls), n/2)
	s.requireRuns(1)
}

// Of those that follow one, on its pod and on another, none claims, writes or runs.
func TestFollowersWriteNothing(t *testing.T) {
	locks, server := openLocks(t)
	gate := guardtest.NewGate()
	defer gate.Open()
	p := setup{locks: locks, handler: gate.Before(counting())}
	p.guard = []middleware.Option{middleware.WithJoin(join.New(locks))}
	s := serve(t, p)
	p.locks = sitetest.OpenLocks(t, server)
	looked := &looking{Recorder: replay.New(p.locks, time.Minute)}
	p.recorder, p.guard = looked, []middleware.Option{middleware.WithJoin(join.New(p.locks))}
	other := serve(t, p)

	m := server.Monitor(t)
	const n = 10 // on each
	answers := make(chan answer, 2*n+1)
	go func() { answers <- s.send(key("k")) }()
	<-gate.Begun
	for range n {
		go func() { answers <- s.send(key("k")) }()
		go func() { answers <- other.send(key("k")) }()
	}
	require.Eventually(t, func() bool { return int(looked.n.Load()) == n }, patience, time.Millisecond)
	gate.Open()
	for range cap(answers) {
		a := <-answers
		require.NoError(t, a.Err)
		require.Equal(t, "run 1 of ", a.Text)
	}
	require.EqualValues(t, 1, s.runs.Load()+other.runs.Load())
	writes := 0
	for _, c := range m.Stop().InScripts() {
		if c.Name() == "set" && strings.Contains(c.String(), ":replay:") {
			writes++
		}
	}
	require.LessOrEqual(t, writes, 2, "a claim, a record")
	require.Positive(t, writes)
}
