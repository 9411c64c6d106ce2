package sockets_test

import (
	"encoding/json"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/quota"
)

const (
	serviceDir = "../../../examples/sockets"
	patience   = time.Minute // limits each wait of a test
)

// A site is what the pods of one test share.
type site struct {
	t        *testing.T
	redis    *redistest.Server
	model    *model
	telegram *telegram
}

type pod struct {
	*proctest.Process
	t    *testing.T
	addr string
	link *redistest.Proxy // this pod's connection to Redis
}

func newSite(t *testing.T) *site {
	return &site{t: t, redis: redistest.Start(t), model: startModel(t), telegram: startTelegram(t)}
}

// start makes t parallel, and starts two pods of the unchanged service.
func start(t *testing.T) (s *site, a, b *pod) {
	t.Parallel()
	binary := buildService(t)
	s = newSite(t)
	return s, s.startPod(binary), s.startPod(binary)
}

// buildService uses the race detector if the tests do.
func buildService(t *testing.T, flags ...string) string {
	info, _ := debug.ReadBuildInfo()
	if slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"}) {
		flags = append(flags, "-race")
	}
	return proctest.BuildIn(t, serviceDir, ".", flags...)
}

// buildAdapted builds the service with a reader's changes: the files in testdata, and pairs of an old and a new text.
func buildAdapted(t *testing.T, changes ...string) string {
	dir, err := filepath.Abs(serviceDir)
	require.NoError(t, err)
	replace := map[string]string{}
	for _, name := range []string{"login.go", "panics.go"} {
		replace[filepath.Join(dir, name)], err = filepath.Abs(filepath.Join("testdata", name))
		require.NoError(t, err)
	}

	files, err := filepath.Glob(filepath.Join(dir, "*.go"))
	require.NoError(t, err)
	var all string
	for _, file := range files {
		source, err := os.ReadFile(file)
		require.NoError(t, err)
		all += string(source)
		replace[file] = writeTemp(t, strings.NewReplacer(changes...).Replace(string(source)))
	}
	for change := range slices.Chunk(changes, 2) {
		require.Equal(t, 1, strings.Count(all, change[0]), "places with %q", change[0])
	}

	overlay, err := json.Marshal(map[string]any{"Replace": replace})
	require.NoError(t, err)
	return buildService(t, "-overlay="+writeTemp(t, string(overlay)))
}

func writeTemp(t *testing.T, text string) (path string) {
	path = filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

// startPod starts a pod with a webhook. env overrides its variables.
func (s *site) startPod(binary string, env ...string) *pod {
	p := &pod{t: s.t, addr: redistest.FreeAddr(s.t), link: redistest.NewProxy(s.t, s.redis.Addr())}
	cmd := exec.Command(binary)
	cmd.Env = []string{
		"ADDR=" + p.addr, "REDIS_ADDR=" + p.link.Addr(), "OPENAI_BASE_URL=" + s.model.url, "GORACE=atexit_sleep_ms=0",
		"TELEGRAM_BOT_TOKEN=" + botToken, "TELEGRAM_WEBHOOK_SECRET=" + webhookSecret, "TELEGRAM_API_URL=" + s.telegram.url,
	}
	cmd.Env = append(cmd.Env, env...)
	p.Process = proctest.Start(s.t, cmd)
	p.WaitFor("serving on")

	s.t.Cleanup(func() {
		for _, text := range []string{"DATA RACE", botSecret, webhookSecret} {
			assert.NotContains(s.t, p.Output(), text)
		}
	})
	return p
}

// shutDown returns when the pod has finished its messages.
func (p *pod) shutDown() {
	p.t.Helper()
	p.Terminate()
	require.Zero(p.t, p.ExitCode())
}

func (p *pod) setOutage(on bool) {
	p.link.Refuse(on)
	if on {
		p.link.CutAll()
	}
}

func (p *pod) get(user, path string) sitetest.Answer {
	return sitetest.Post(http.DefaultClient, "http://"+p.addr+path, sitetest.Method(http.MethodGet), sitetest.Set("Cookie", "token="+user+"-token"))
}

// history returns the turns of a chat, each like "tea? [done]1: tea".
func (p *pod) history(user, chat string) (all []string) {
	p.t.Helper()
	answer := p.get(user, "/chats/"+chat)
	require.NoError(p.t, answer.Err)
	require.Equal(p.t, http.StatusOK, answer.StatusCode)

	var turns []struct{ Question, Answer, Ending string }
	require.NoError(p.t, json.Unmarshal([]byte(answer.Text), &turns))
	for _, turn := range turns {
		all = append(all, turn.Question+" "+reply{Kind: turn.Ending, Text: turn.Answer}.String())
	}
	return all
}

var dailyTokens = quota.Tokens(200_000, quota.PerDay(nil))

// budget returns the Budget of docs/guides/existing-chat.md.
func (s *site) budget() *quota.Budget {
	daily := func(*http.Request) []quota.Limit { return []quota.Limit{dailyTokens} }
	budget, err := quota.For(sitetest.OpenLocks(s.t, s.redis), []quota.Scope{{Name: "user", Subject: userHeader, Limits: daily}}, quota.WithTransport())
	require.NoError(s.t, err)
	return budget
}

func userHeader(r *http.Request) (string, error) { return r.Header.Get("X-User"), nil }

func (s *site) usedTokens(user string) int {
	balance, err := s.budget().Balance(s.t.Context(), quota.Account{Scope: "user", Subject: user}, dailyTokens)
	require.NoError(s.t, err)
	return int(balance.Used)
}

// awaitWaiters waits until n messages wait for a chat's key in Redis.
func (s *site) awaitWaiters(n int) {
	s.t.Helper()
	locks := sitetest.OpenLocks(s.t, s.redis)
	require.Eventually(s.t, func() bool { return countWaiters(s.t, locks) == n }, patience, 10*time.Millisecond)
}

func countWaiters(t *testing.T, locks lock.Inspector) (n int) {
	page, err := locks.Inspect(t.Context(), lock.Query{})
	assert.NoError(t, err)
	for _, key := range page.Keys {
		n += key.Waiters
	}
	return n
}
