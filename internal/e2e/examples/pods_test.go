package examples_test

import (
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

const checkout = "../../.."

func read(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}

// codeBlocks returns the code blocks of a page below docs in the given language.
func codeBlocks(t *testing.T, page, language string) (blocks []string) {
	t.Helper()
	for _, match := range regexp.MustCompile("(?s)```"+language+"\n(.*?)```").FindAllStringSubmatch(read(t, checkout+"/docs/"+page), -1) {
		blocks = append(blocks, match[1])
	}
	require.NotEmpty(t, blocks)
	return blocks
}

// examplePath returns the path of a file or directory below examples.
func examplePath(elements ...string) string {
	return filepath.Join(checkout, "examples", filepath.Join(elements...))
}

// buildExample compiles the module examples/NAME, and returns the path of the binary.
func buildExample(t *testing.T, name string, flags ...string) string {
	t.Helper()
	return proctest.BuildIn(t, examplePath(name), ".", flags...)
}

type pod struct {
	*proctest.Process
	addr string
}

func startPod(t *testing.T, binary string, env ...string) pod {
	t.Helper()
	addr, cmd := redistest.FreeAddr(t), exec.Command(binary)
	cmd.Env = append(env, "ADDR="+addr)
	p := pod{proctest.Start(t, cmd), addr}
	p.WaitFor("serving on")
	require.Eventually(t, p.accepts, 20*time.Second, 10*time.Millisecond)
	return p
}

func (p pod) accepts() bool {
	conn, err := net.Dial("tcp", p.addr)
	return err == nil && conn.Close() == nil
}

// send sends a request to a route such as "GET /path". header lists names and values.
func (p pod) send(t *testing.T, user, route, body string, header ...string) *http.Response {
	t.Helper()
	return p.sendWithin(t, time.Minute, user, route, body, header...)
}

func (p pod) sendWithin(t *testing.T, limit time.Duration, user, route, body string, header ...string) *http.Response {
	t.Helper()
	method, path, _ := strings.Cut(route, " ")
	r, err := http.NewRequestWithContext(t.Context(), method, "http://"+p.addr+path, strings.NewReader(body))
	require.NoError(t, err)
	r.Header.Set("Authorization", "Bearer "+user+"-token")
	for i := 0; i < len(header); i += 2 {
		r.Header.Set(header[i], header[i+1])
	}

	resp, err := (&http.Client{Timeout: limit}).Do(r)
	require.NoError(t, err)
	t.Cleanup(func() { _ = resp.Body.Close() })
	return resp
}

// shutDown also checks that the pod has logged no warning.
func (p pod) shutDown(t *testing.T) {
	t.Helper()
	p.Terminate()
	assert.Zero(t, p.ExitCode())
	assert.NotRegexp(t, "WARN|ERROR|panic", p.Output())
}

func bodyOf(t *testing.T, resp *http.Response) string {
	t.Helper()
	body, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	return string(body)
}
