package examples_test

import (
	"encoding/json"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
)

// noPaymentSettings hides the settings of the developer's own shell.
var noPaymentSettings = []string{"DATABASE_URL=", "PROVIDER_URL=", "PROVIDER_KEY=", "WEBHOOK_SECRET=", "PAGE_URL=", "PROVIDER_PUBLISHABLE_KEY="}

// demoTempDir returns a directory for the demo's database. It skips the test if PostgreSQL is missing.
func demoTempDir(t *testing.T) string {
	t.Helper()
	pgtest.Database(t)
	temp, err := os.MkdirTemp("", "demo-")
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(temp) })
	require.NoError(t, os.Chmod(temp, 0o777|os.ModeSticky)) // PostgreSQL can run as another user.
	return temp
}

func TestPaymentDemoStartsWithOneCommandAndCleansUp(t *testing.T) {
	t.Parallel()
	testkit.Program(t, "curl", "apt-get install curl")
	blocks := codeBlocks(t, "guides/payments.md", "sh")
	temp := demoTempDir(t)
	env := slices.Concat(noPaymentSettings, []string{"ADDR=127.0.0.1:0", "TMPDIR=" + temp})
	demo := startShell(t, checkout, "exec "+blocks[0], "serving on", env...)
	assert.Contains(t, demo.Output(), "a temporary PostgreSQL and a simulated provider")

	addr := submatches(`serving on http://(\S+)`, demo.Output())[0]
	script := strings.ReplaceAll(blocks[1], "localhost:8080", addr) + "echo finished"
	checkStatuses(t, script, startShell(t, checkout, script, "finished", "no_proxy=*").Output())
	assert.NotRegexp(t, "WARN|ERROR|not delivered", demo.Output())

	pidFiles, err := filepath.Glob(temp + "/*/data/postmaster.pid")
	require.NoError(t, err)
	require.Len(t, pidFiles, 1)
	postgres, err := strconv.Atoi(strings.Fields(read(t, pidFiles[0]))[0])
	require.NoError(t, err)
	require.NoError(t, syscall.Kill(-demo.Pid(), syscall.SIGINT)) // Ctrl-C reaches the whole process group.
	demo.ExitCode()
	assert.ErrorIs(t, syscall.Kill(postgres, 0), syscall.ESRCH)
	assert.NoDirExists(t, filepath.Dir(filepath.Dir(pidFiles[0])))
}

func TestPaymentCopyRunsAfterTheGuidesSteps(t *testing.T) {
	t.Parallel()
	testkit.Program(t, "curl", "apt-get install curl")
	testkit.Program(t, "psql", "apt-get install postgresql-client")
	blocks := codeBlocks(t, "guides/payments.md", "sh")
	require.Len(t, blocks, 5)
	dir := filepath.Join(t.TempDir(), "payments")
	makeCopy, startPods, killPod := strings.ReplaceAll(blocks[2], "../my-payments", dir), blocks[3], blocks[4]
	env := slices.Concat(noPaymentSettings, []string{"DATABASE_URL=" + pgtest.Database(t)})
	output, _ := runSteps(t, []string{makeCopy + startPods, killPod}, absolute(t, checkout), env...)

	checkStatuses(t, killPod, output)
	assert.Equal(t, 1, strings.Count(output, `"card":["good"]`), output)
	assert.NoFileExists(t, filepath.Join(dir, "demo.go"))
	assert.Contains(t, failedStart(t, filepath.Join(dir, "payments")), "set DATABASE_URL")
}

// checkStatuses compares the statuses in the comments of a script with those that curl has printed.
func checkStatuses(t *testing.T, script, output string) {
	t.Helper()
	promised := submatches(`# (\d{3})\b`, script)
	require.NotEmpty(t, promised)
	assert.Equal(t, promised, submatches(`(?m) (\d{3})$`, output), output)
}

func submatches(pattern, text string) (all []string) {
	for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1) {
		all = append(all, match[1])
	}
	return all
}

func TestPaymentServiceExplainsWrongSettings(t *testing.T) {
	t.Parallel()
	mock := serve(t, http.NotFoundHandler()).Listener.Addr().String()
	database, provider, secret := "DATABASE_URL="+pgtest.Database(t), "PROVIDER_URL=http://"+mock, "WEBHOOK_SECRET=secret"

	for message, env := range map[string][]string{
		"a temporary database would lose real payments":       {provider},
		"a simulated provider would mark real orders as paid": {database},

		"set WEBHOOK_SECRET":                      {database, provider},
		"set PROVIDER_URL":                        {database, secret, "PROVIDER_URL=" + mock},
		"set PROVIDER_KEY":                        {database, secret, "PROVIDER_URL=https://" + mock},
		"set PAGE_URL":                            {database, secret, "PROVIDER_URL=https://" + mock},
		"PAGE_URL must be":                        {database, provider, secret, "PAGE_URL=/pay"},
		"must start with pk_":                     {database, provider, secret, "PROVIDER_PUBLISHABLE_KEY=sk_test_123"},
		"table of schema.sql":                     {database, provider, secret},
		"remove the quotes around WEBHOOK_SECRET": {database, provider, `WEBHOOK_SECRET="secret"`},
		"remove the quotes around ADDR":           {"ADDR= '127.0.0.1:0'"},
		"set ADDR":                                {"ADDR=" + mock},
	} {
		assert.Contains(t, failedStart(t, buildExample(t, "payments"), env...), message)
	}
}

func TestPaymentServiceTrimsItsSettings(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	var padded []string
	for _, setting := range s.podEnv {
		padded = append(padded, strings.Replace(setting, "=", "= ", 1)+"\r\n")
	}
	p := startPod(t, buildExample(t, "payments"), padded...)
	assert.Equal(t, http.StatusCreated, p.post(t, "7/pay", "a", "good").StatusCode)

	const event = `{"id":"a","data":{"object":{}}}`
	assert.Equal(t, http.StatusOK, p.sendEvent(t, event, webhookSecret, time.Now().Unix()).StatusCode)
}

// The demo also finds PostgreSQL outside PATH, so this test builds it with a search for another file name.
func TestPaymentDemoExplainsHowToInstallPostgreSQL(t *testing.T) {
	t.Parallel()
	source, dir := absolute(t, checkout+"/internal/pgserver/pgserver.go"), t.TempDir()
	changed, overlay := filepath.Join(dir, "pgserver.go"), filepath.Join(dir, "overlay.json")
	require.NoError(t, os.WriteFile(changed, []byte(strings.ReplaceAll(read(t, source), "/bin/postgres", "/bin/missing")), 0o600))
	replacements, err := json.Marshal(map[string]any{"Replace": map[string]string{source: changed}})
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(overlay, replacements, 0o600))

	output := failedStart(t, buildExample(t, "payments", "-overlay="+overlay))
	assert.Contains(t, output, "PostgreSQL is not installed: run apt-get install postgresql, or brew install postgresql")
}

// failedStart returns the output of a service that must refuse to start.
func failedStart(t *testing.T, binary string, env ...string) string {
	t.Helper()
	cmd := exec.Command(binary)
	cmd.Env = append([]string{"ADDR=127.0.0.1:0"}, env...)
	process := proctest.Start(t, cmd)
	assert.Equal(t, 1, process.ExitCode())
	return process.Output()
}
