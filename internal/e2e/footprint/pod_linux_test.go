package main

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

const (
	podEnv = "REQLOCK_TEST_POD" // makes the test binary run as the pod
	prompt = `{"model":"gpt-4o","stream":true,"messages":[{"role":"user","content":"Hi"}]}`
)

func TestMain(m *testing.M) {
	if os.Getenv(podEnv) != "" {
		main()
	}
	m.Run()
}

// A pod is a new process with its own Redis.
type pod struct {
	*proctest.Process
	b     *testing.B
	addr  string
	redis *redistest.Server

	history int           // bytes that the pod adds to each prompt
	hold    time.Duration // pause before the end of each answer
}

func startPod(b *testing.B, flags ...string) *pod {
	binary, err := os.Executable()
	require.NoError(b, err)
	return startBinary(b, binary, flags...)
}

func startBinary(b *testing.B, binary string, flags ...string) *pod {
	p := &pod{b: b, redis: redistest.Start(b)}
	cmd := exec.Command(binary, append(flags, p.redis.Addr())...)
	cmd.Env = append(os.Environ(), podEnv+"=1")
	p.Process = proctest.Start(b, cmd)
	p.addr = strings.TrimPrefix(p.WaitFor("listening on "), "listening on ")
	require.NoError(b, p.chat("all/warm-up", 1, 0))
	return p
}

func (p *pod) request(path string, tokens int, pause time.Duration) *http.Request {
	url := fmt.Sprintf("http://%s/%s?tokens=%d&pause=%dns&history=%d&hold=%dns", p.addr, path, tokens, pause, p.history, p.hold)
	r, _ := http.NewRequestWithContext(p.b.Context(), http.MethodPost, url, strings.NewReader(prompt))
	r.Header = http.Header{"Idempotency-Key": {"first"}, "Content-Type": {"application/json"}, "Accept-Encoding": {"identity"}}
	return r
}

// errUnavailable is a 503 before the answer has started.
var errUnavailable = errors.New("status 503")

// chat sends a request, and returns an error unless the whole answer arrives.
func (p *pod) chat(path string, tokens int, pause time.Duration) error {
	resp, err := (&http.Client{Timeout: 3 * time.Minute}).Do(p.request(path, tokens, pause))
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode == http.StatusServiceUnavailable {
		return fmt.Errorf("%s: %w\n%.1000s", path, errUnavailable, p.Output())
	}

	got, lines := 0, bufio.NewScanner(resp.Body)
	for lines.Scan() {
		got += bytes.Count(lines.Bytes(), []byte(`"content"`))
	}
	if got != tokens {
		return fmt.Errorf("%s: status %d with %d of %d tokens\n%.1000s", path, resp.StatusCode, got, tokens, p.Output())
	}
	return lines.Err()
}

// scan reads the figures of one of the pod's routes.
func (p *pod) scan(path string, figures ...any) {
	resp, err := http.Get("http://" + p.addr + path)
	require.NoError(p.b, err)
	defer resp.Body.Close()
	_, err = fmt.Fscan(resp.Body, figures...)
	require.NoError(p.b, err)
}

func (p *pod) cpuTime() (d time.Duration) {
	p.scan("/cpu", &d)
	return d
}

// memory collects the pod's garbage.
func (p *pod) memory() (liveBytes, allocations float64) {
	p.scan("/memory", &liveBytes, &allocations)
	return liveBytes, allocations
}

func (p *pod) redisCPUTime() (total time.Duration) {
	info := p.redis.Client().InfoMap(p.b.Context(), "cpu")
	for _, name := range []string{"used_cpu_sys", "used_cpu_user"} {
		d, err := time.ParseDuration(info.Item("CPU", name) + "s")
		require.NoError(p.b, err)
		total += d
	}
	return total
}

func (p *pod) peakMiB() (peak float64) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.Pid()))
	require.NoError(p.b, err)
	_, kiB, _ := strings.Cut(string(status), "VmHWM:")
	_, err = fmt.Sscan(kiB, &peak)
	require.NoError(p.b, err)
	return peak / 1024
}

func (p *pod) redisMiB() float64 {
	used, err := strconv.ParseFloat(p.redis.Client().InfoMap(p.b.Context(), "memory").Item("Memory", "used_memory"), 64)
	require.NoError(p.b, err)
	return used / (1 << 20)
}

// requireNoWarning fails if the pod has saved work by not recording or logging an answer.
func (p *pod) requireNoWarning() { require.NotRegexp(p.b, "WARN|ERROR", p.Output()) }
