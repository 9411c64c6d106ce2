package examples_test

import (
	"net/http"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

const demoHint = "reload the page"

// chatStep returns the first shell block of the chat guide that contains text.
func chatStep(t *testing.T, text string) string {
	t.Helper()
	for _, block := range codeBlocks(t, "guides/chat.md", "sh") {
		if strings.Contains(block, text) {
			return block
		}
	}
	t.Fatalf("no step of the guide contains %q", text)
	return ""
}

func TestChatStartsWithOneCommand(t *testing.T) {
	t.Parallel()
	testkit.Program(t, "curl", "apt-get install curl")
	addr := redistest.FreeAddr(t)
	shell := startShell(t, checkout, chatStep(t, "run .\n"), "serving on http://"+addr, "ADDR="+addr, "REDIS_ADDR=", "OPENAI_API_KEY=", "OPENAI_BASE_URL=", "OPENAI_MODEL=unpriced")
	assert.Contains(t, shell.Output(), "embedded Redis")
	assert.Contains(t, shell.Output(), "simulated model")

	requests := strings.ReplaceAll(chatStep(t, "curl"), "localhost:8080", addr)
	curl := startShell(t, checkout, requests, "Idempotency-Replayed: true", "no_proxy=*")
	require.Zero(t, curl.ExitCode())
	assert.Equal(t, 2, strings.Count(curl.Output(), "[DONE]"))
	assert.Equal(t, 1, strings.Count(shell.Output(), "the model was called"))

	p := pod{shell, addr}
	assert.Contains(t, bodyOf(t, p.send(t, "ann", "GET /", "")), demoHint)
	checkRetryReloadAndStop(t, p, p)
	for _, step := range []struct{ chat, text, want string }{
		{"flagged", "a forbidden word", questionRejected},
		{"full", strings.Repeat("a ", 299), cutByLength},
		{"full", "more", chatTooLong},
	} {
		assert.Contains(t, bodyOf(t, p.ask(t, step.chat, step.text)), step.want)
	}
	assert.NotRegexp(t, "WARN|ERROR|panic", shell.Output())
}

func TestChatDemoStreamsShortAnswersForSeconds(t *testing.T) {
	t.Parallel()
	p := startPod(t, buildExample(t, "chat"))
	for _, text := range []string{"hello", "请用简单的话解释一下分布式锁是怎么工作的，以及为什么需要它。"} {
		t.Run(text, func(t *testing.T) {
			t.Parallel()
			start := time.Now()
			assert.Contains(t, bodyOf(t, p.ask(t, text, text)), "[DONE]")
			assert.Greater(t, time.Since(start), 4*time.Second)
		})
	}
}

func TestChatStepsStartTwoPods(t *testing.T) {
	step := strings.ReplaceAll(chatStep(t, "localhost:8082"), "localhost:6379", redistest.Start(t).Addr())
	_, pods := runSteps(t, []string{step}, checkout, "OPENAI_API_KEY=", "OPENAI_BASE_URL=")
	bodyOf(t, pods[0].send(t, "ann", "POST /chats/1/messages", `{"id":"1","text":"hello"}`))
	assert.Contains(t, bodyOf(t, pods[1].send(t, "ann", "GET /chats/1/messages", "")), "hello")
}

func TestChatStepsNameTheModel(t *testing.T) {
	s := &site{t: t, calls: make(chan modelCall, 1)}
	model := serve(t, http.HandlerFunc(s.serveModel))
	addr := redistest.FreeAddr(t)
	step := strings.ReplaceAll(chatStep(t, "OPENAI_BASE_URL="), "http://localhost:8000", model.URL)
	shell := startShell(t, checkout, step, "serving on http://"+addr, "ADDR="+addr, "REDIS_ADDR=", "OPENAI_API_KEY=")
	for _, question := range []string{"first", "second"} { // At a price of zero, the budget is never used up.
		call, _ := s.exchange(pod{shell, addr}, "1", question, func(c modelCall) { c.finish(expensive) })
		assert.Equal(t, "local", call.body.Get("model").Str)
		assert.False(t, call.body.Get("reasoning_effort").Exists(), "other models can reject this parameter")
	}
}

func TestChatCopyRunsWithoutTheDemo(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "mychat")
	step := strings.ReplaceAll(chatStep(t, "rm demo.go"), "../mychat", dir)
	startShell(t, checkout, step+"echo the copy is built", "the copy is built")
	binary := filepath.Join(dir, "mychat")

	s := &site{t: t, calls: make(chan modelCall, 1)}
	model := serve(t, http.HandlerFunc(s.serveModel))
	env := []string{"REDIS_ADDR=" + redistest.Start(t).Addr()}

	cmd := exec.Command(binary)
	cmd.Env = env
	withoutKey := proctest.Start(t, cmd)
	withoutKey.WaitFor("set OPENAI_API_KEY")
	assert.Equal(t, 1, withoutKey.ExitCode())

	p := startPod(t, binary, append(env, "OPENAI_BASE_URL="+model.URL)...)
	go func() {
		call := <-s.calls
		call.finish("an answer")
	}()
	assert.Regexp(t, `(?s)an answer.*\[DONE]`, bodyOf(t, p.send(t, "ann", "POST /chats/1/messages", message)))
	page := bodyOf(t, p.send(t, "ann", "GET /", ""))
	assert.Contains(t, page, "<title>Chat</title>")
	assert.NotContains(t, page, demoHint)
	p.shutDown(t)
}
