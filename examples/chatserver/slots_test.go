package main

import (
	"net/http"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestUpstreamSlotsAreSharedByPods(t *testing.T) {
	t.Parallel()
	_, err := parseConfig([]string{"-upstream-slots", "10001"}, os.Getenv)
	require.ErrorContains(t, err, "-upstream-slots")

	srv, model, pods := startService(t, 2, "-upstream-slots", "1")
	one, two := call{user: "alice", prompt: "one"}, call{user: "bob", prompt: "two"}
	first := one.start(t, pods[0].url)
	run := model.next(t)
	second := two.start(t, pods[1].url)
	require.Eventually(t, func() bool {
		return srv.Client().ZLexCount(t.Context(), "reqlock:{upstream}:slots", "(q ", "(q!").Val() == 1
	}, 20*time.Second, time.Millisecond)
	require.Empty(t, model.runs)
	run.finish(t)
	model.next(t).finish(t)
	requireAnswered(t, one, receive(t, first), "leader")
	requireAnswered(t, two, receive(t, second), "leader")
}

func TestUpstreamSlotsOnTheEmbeddedRedis(t *testing.T) {
	t.Parallel()
	p := startPod(t, "-upstream-slots", "1", "-model-delay", "5ms", "-redis-timeout", "20s")
	var pending []<-chan response
	for _, c := range []call{{user: "alice", session: "a"}, {user: "alice", session: "b"}, {user: "bob"}, {user: "carol"}} {
		pending = append(pending, c.start(t, p.url))
	}
	for _, answer := range pending {
		requireOK(t, receive(t, answer))
	}
	require.Contains(t, readResponse(http.Get(p.url+"/metrics")).body, `reqlock_slot_wait_seconds_count{pool="upstream"} 4`)
}
