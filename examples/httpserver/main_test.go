package main

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func start(t *testing.T, args ...string) *proctest.Process {
	bin := proctest.Build(t, "github.com/reqlock/reqlock/examples/httpserver")
	return proctest.Start(t, exec.Command(bin, append(args, "-listen", "127.0.0.1:0")...))
}

// payURL waits until p listens, and returns the URL of its payment route.
func payURL(p *proctest.Process) string {
	_, url, _ := strings.Cut(p.WaitFor("try: curl -X POST "), "POST ")
	return url
}

var client = &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: time.Minute}

func sendPayment(t *testing.T, url string) (body string) {
	a := sitetest.Post(client, url)
	if assert.NoError(t, a.Err) {
		assert.Equal(t, http.StatusOK, a.StatusCode)
	}
	return a.Text
}

func TestOneProcessWithoutRedis(t *testing.T) {
	t.Parallel()
	p := start(t)
	p.WaitFor("in this process only")
	assert.Contains(t, sendPayment(t, payURL(p)), "order 42: paid, fence ")
	p.Terminate()
	assert.Zero(t, p.ExitCode())
}

func TestPaymentContinuesAfterADisconnect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, disconnect := context.WithCancel(t.Context())
		time.AfterFunc(100*time.Millisecond, disconnect)
		r := httptest.NewRequestWithContext(ctx, http.MethodPost, "/orders/42/pay", nil)

		begin := time.Now()
		newHandler(memlock.New(), 0).ServeHTTP(httptest.NewRecorder(), r)
		assert.Equal(t, 500*time.Millisecond, time.Since(begin), "the call to the bank must finish")
	})
}

// The processes start before Redis, and must serve as soon as Redis is up.
func TestTwoProcessesPayOneOrderSequentially(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct{ kind, alias, lockKey string }{
		{"redislock", "queue", "reqlock:{order:42}:lock"},
		{"redsynclock", "redsync", "reqlock:mutex:order:42"},
	} {
		t.Run(tt.kind, func(t *testing.T) {
			t.Parallel()
			srv := redistest.Start(t)
			srv.Kill()
			var pods [2]*proctest.Process
			for i, kind := range []string{tt.kind, tt.alias} {
				pods[i] = start(t, "-redis", srv.Addr(), "-locker", kind, "-redis-timeout", "500ms")
				pods[i].WaitFor("waiting for Redis")
			}

			srv.Restart()
			urls := []string{payURL(pods[0]), payURL(pods[1])}

			monitor, begin := srv.Monitor(t), time.Now()
			var bodies [2]string
			var both sync.WaitGroup
			for i, url := range urls {
				both.Go(func() { bodies[i] = sendPayment(t, url) })
			}
			both.Wait()
			assert.GreaterOrEqual(t, time.Since(begin), time.Second, "the payments overlapped")
			assert.NotEqual(t, bodies[0], bodies[1], "the fences are equal")
			assert.Contains(t, fmt.Sprint(monitor.Stop()), tt.lockKey)
			assert.Empty(t, srv.Keys(tt.lockKey))
		})
	}
}

func TestOutageWaitServesAfterAStall(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	p := start(t, "-redis", srv.Addr(), "-outage-wait", "1m")
	url := payURL(p)
	srv.Pause()
	body := make(chan string, 1)
	go func() { body <- sendPayment(t, url) }()
	p.WaitFor("backend unavailable")
	srv.Resume()
	assert.Contains(t, <-body, "order 42: paid")
}

func TestStartFails(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	srv.Kill()
	for args, want := range map[string]string{
		"-zookeeper a/b":                         "must be one host:port",
		"-zookeeper a/b -redis " + srv.Addr():    "either -redis or -zookeeper",
		"-outage-wait -1s":                       "must be 0 or at least 1ms",
		"-locker etcd":                           "must be redislock or redsynclock",
		"-redis-wait 200ms -redis " + srv.Addr(): "cannot use Redis",
	} {
		p := start(t, strings.Fields(args)...)
		assert.Equal(t, 1, p.ExitCode())
		assert.Contains(t, p.Output(), want)
	}
}

func TestStartErrorsHideThePassword(t *testing.T) {
	t.Parallel()
	addr := redistest.Start(t).Addr()
	for _, c := range []struct{ flag, value string }{
		{"-redis", "redis://default:secret@" + addr + "/0"},
		{"-redis", addr + ",password=secret"},
		{"-redis", addr + " secret"},
		{"-redis", addr + ":secret"},
		{"-zookeeper", "user:secret@" + addr},
	} {
		p := start(t, strings.Fields(c.flag+" "+c.value)...)
		assert.Equal(t, 1, p.ExitCode())
		assert.Contains(t, p.Output(), c.flag)
		assert.NotContains(t, p.Output(), "secret")
	}
}
