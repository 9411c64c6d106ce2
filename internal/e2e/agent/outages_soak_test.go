//go:build soak

package agent_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestRunsSurviveAnOutageOfRedis(t *testing.T) {
	t.Parallel()
	for _, how := range []string{"restart", "stall"} {
		t.Run(how, func(t *testing.T) {
			s := newSite(t, "appendonly yes")
			a, b := s.startPod(), s.startPod()
			tool, model := s.chat("tool"), s.chat("model")
			holds := []*hold{tool.hold("ticket", 1), model.hold("model", 2)}
			tabs := []*tab{tool.start(a, tool.message("a", "ticket")), model.start(b, model.message("a", "ticket"))}
			holds[0].await()
			holds[1].await()

			begin, end := s.redis.Kill, s.redis.Restart
			if how == "stall" {
				begin, end = s.redis.Pause, s.redis.Resume
			}
			begin()
			holds[0].release()
			holds[1].release()
			time.Sleep(5 * time.Second)
			end()

			for _, tab := range tabs {
				v := tab.wait()
				assert.Equal(t, "done", v.states(), tab.user)
				assert.Equal(t, "1: a", v.last().Text, tab.user)
				assert.Equal(t, counts{"model": 2, "ticket": 1}, tab.counts(), tab.user)
			}
		})
	}
}

func TestToolsActOnceAfterRedisReturnsFromASnapshot(t *testing.T) {
	s := newSite(t)
	a, b := s.startPod(), s.startPod()

	// The snapshot has each chat's log up to a different step, but lacks all effects.
	var chats []*chat
	var early, late []*hold
	for _, kind := range []string{"answer", "start"} {
		for _, ended := range []bool{false, true} {
			c := s.chat(fmt.Sprint(kind, "-", ended))
			chats = append(chats, c)
			save := c.holdSave(a, kind)
			early = append(early, save)
			if !ended {
				late = append(late, c.hold("model", 2))
			}
			c.start(a, c.message("a", "ticket"))
			save.await()
		}
	}
	require.NoError(t, s.redis.Client().Save(t.Context()).Err())
	for _, h := range early {
		h.release()
	}
	for _, h := range late {
		h.await()
	}
	chats[1].awaitRest(a)
	chats[3].awaitRest(a)

	s.redis.Restart()
	for _, h := range late {
		h.release()
	}
	for _, c := range chats {
		assert.Equal(t, "1: a", c.awaitRest(b).last().Text, c.user)
		assert.Equal(t, 1, c.counts()["ticket"], c.user)
	}
}

func TestLimitPerMinutePausesTheRun(t *testing.T) {
	s := newSite(t)
	a, _, c := s.startPod(), s.startPod(), s.chat("ann")
	c.react("model", 1, reaction{tokens: 199_000})
	c.do(a, c.message("a", ""))

	tab := c.start(a, c.message("b", "ticket"))
	assert.Equal(t, "2: b", tab.wait().last().Text)
	assert.Contains(t, tab.seen(), `"pause":true`)
	assert.Equal(t, counts{"model": 3, "ticket": 1}, c.counts())
}

func TestChatThatKeepsCrashingItsPodComesToRest(t *testing.T) {
	s := newSite(t)
	a, c := s.startPod(), s.chat("ann")
	var crashes []*hold
	for n := range 10 {
		crashes = append(crashes, c.hold("model", n+1))
	}

	c.add(a, c.message("a", ""))
	for _, crash := range crashes {
		crash.await()
		a.restart()
	}
	assert.Contains(t, c.awaitRest(a).last().Note, "its limit for one message")
	assert.Equal(t, counts{"model": 10}, c.counts())
}
