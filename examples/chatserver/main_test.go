package main

import (
	"log/slog"
	"net"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

func TestMain(m *testing.M) {
	gin.SetMode(gin.ReleaseMode)
	slog.SetDefault(slog.New(slog.DiscardHandler))
	goleak.VerifyTestMain(m)
}

func TestStartFailsWithOneLine(t *testing.T) {
	t.Parallel()
	bin := binary(t)
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer taken.Close()
	port := taken.Addr().String()
	stopped := redistest.Start(t)
	stopped.Kill()
	withPassword := startRedisWithPassword(t)

	tests := []struct {
		name, args string
		code       int
		line       string
	}{
		{"unknown flag", "-nope", 2, "chatserver: flag provided but not defined: -nope (-h explains the flags)"},
		{"bad value", "-wait fast", 2, `chatserver: invalid value "fast" for flag -wait: must be 0 or a duration such as 500ms or 3s (-h explains the flags)`},
		{"several errors", "-policy reject -wait 1s -redis =", 2, "chatserver: -policy reject never waits: remove -wait, or use -policy wait; -redis: must be host:port or a URL such as redis://:password@localhost:6379/0 (-h explains the flags)"},
		{"port taken", "-listen " + port, 1, "chatserver: listen tcp " + port + ": bind: address already in use: choose another address with -listen"},
		{"Redis is down", "-redis-wait 0 -redis " + stopped.Addr(), 1, "chatserver: cannot use Redis at " + stopped.Addr() + ": dial tcp " + stopped.Addr() + ": connect: connection refused"},
		{"not a Redis", "-redis-wait 0 -redis " + port, 1, "chatserver: cannot use Redis at " + port + ": no reply within 2s"},
		{"no password", "-redis " + withPassword.Addr(), 1, "chatserver: cannot use Redis at " + withPassword.Addr() + ": NOAUTH "},
		{"no password, with a fallback", "-fallback open -redis " + withPassword.Addr(), 1, "chatserver: cannot use Redis at " + withPassword.Addr() + ": NOAUTH "},
		{"wrong password", "-redis redis://:hunter2@" + withPassword.Addr(), 1, "chatserver: cannot use Redis at " + withPassword.Addr() + ": WRONGPASS "},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			start := time.Now()
			p := proctest.Start(t, exec.Command(bin, strings.Fields(tt.args)...))
			assert.Equal(t, tt.code, p.ExitCode())
			assert.Less(t, time.Since(start), 4*time.Second)
			out := p.Output()
			assert.True(t, strings.HasPrefix(out, tt.line), out)
			assert.Equal(t, 1, strings.Count(out, "\n"), out)
			assert.NotContains(t, out, "hunter2")
		})
	}
}

func startRedisWithPassword(t *testing.T) *redistest.Server {
	t.Helper()
	srv := redistest.Start(t)
	require.NoError(t, srv.Client().ConfigSet(t.Context(), "requirepass", "secret").Err())
	return srv
}

func TestStartWaitsForRedis(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	srv.Kill()
	start := func(wait string) *proctest.Process {
		p := launchPod(t, "-redis", srv.Addr(), "-redis-wait", wait, "-wait", "0", "-model-delay", "0")
		p.WaitFor("waiting for Redis")
		return p
	}
	waiting := start("1m")
	assert.Equal(t, 1, start("1s").ExitCode())

	srv.Restart()
	requireOK(t, call{user: "alice"}.send(t, awaitPod(waiting).url)) // No grace period applies.
}

func TestHelp(t *testing.T) {
	t.Parallel()
	p := proctest.Start(t, exec.Command(binary(t), "-h"))
	assert.Zero(t, p.ExitCode())
	assert.Equal(t, help, p.Output())
}

func TestStartPrintsTheConfiguration(t *testing.T) {
	t.Parallel()
	srv := startRedisWithPassword(t)
	tests := []struct {
		args string
		want []string
	}{
		{"", []string{"model: reqlock-demo, built in", "redis: embedded"}},
		{"-fallback local", []string{"redis: embedded"}},
		{"-redis redis://:secret@" + srv.Addr() + " -upstream http://127.0.0.1:1/v1 -api-key sk-secret", []string{"model: upstream http://127.0.0.1:1/v1", "redis: " + srv.Addr()}},
	}

	for _, tt := range tests {
		p := startPod(t, strings.Fields(tt.args)...)
		for _, want := range tt.want {
			assert.Contains(t, p.Output(), want)
		}
		assert.NotContains(t, p.Output(), "secret")
		p.get(t, "/healthz")
	}
}

func TestEmbeddedRedisExpiresKeys(t *testing.T) {
	t.Parallel()
	m, err := startEmbedded()
	require.NoError(t, err)
	defer m.Close()
	require.NoError(t, m.Set("key", "value"))
	require.True(t, m.Exists("key"))
	m.SetTTL("key", 50*time.Millisecond)
	require.Eventually(t, func() bool { return !m.Exists("key") }, 10*time.Second, 5*time.Millisecond)
}
