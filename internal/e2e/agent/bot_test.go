package agent_test

import (
	"net/http"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/proctest"
)

func TestBotPostsEachAnswerOnce(t *testing.T) {
	t.Parallel()
	source, err := filepath.Abs("testdata/bot/main.go")
	require.NoError(t, err)
	s := newSiteOf(t, proctest.BuildIn(t, checkout, source)) // The root module has the bot's dependencies.
	killed, drained, survivor := s.startPod(), s.startPod(), s.startPod()
	send := func(c *chat, p *pod, id string) {
		answer := c.request(p, http.MethodPost, "/"+c.user+"/"+id)
		require.NoError(t, answer.Err)
		require.Equal(t, http.StatusOK, answer.StatusCode, answer.Text)
	}

	// Each of the two pods has one chat at each stage.
	var chats []*chat
	var holds []*hold
	for name, p := range map[string]*pod{"killed": killed, "drained": drained} {
		for _, stage := range []string{"model", "before-post", "post", "after-post"} {
			c := s.chat(name + "-at-" + stage)
			h := c.hold(stage, 1)
			send(c, p, "first")
			h.await()
			chats = append(chats, c)
			holds = append(holds, h)
		}
	}

	killed.Kill()
	drained.drain()
	for _, h := range holds {
		h.release()
	}
	assert.Zero(t, drained.ExitCode())
	s.awaitFinished()

	for _, c := range chats {
		send(c, survivor, "second")
	}
	s.awaitFinished()

	for _, c := range chats {
		var posts []string
		for _, r := range s.mock.requestsOf(c.user) {
			if r.name == "post" {
				posts = append(posts, r.action)
			}
		}
		assert.Equal(t, []string{"first", "second"}, posts, c.user)
	}
}
