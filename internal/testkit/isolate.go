package testkit

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"
)

// isolatedEnv names the test that a child process runs.
const isolatedEnv = "REQLOCK_TEST_ISOLATED"

// Isolate runs the test again in a process of its own and reports whether it
// did. It returns false in that process. A test that measures the whole process
// (heap, goroutines or CPU time) needs this, because other tests leave memory
// and goroutines behind that disappear at unpredictable times.
//
//	if testkit.Isolate(t) {
//		return
//	}
func Isolate(t *testing.T) bool {
	t.Helper()
	if os.Getenv(isolatedEnv) == t.Name() {
		return false
	}

	binary, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}

	pattern := "^" + strings.ReplaceAll(regexp.QuoteMeta(t.Name()), "/", "$/^") + "$"
	cmd := exec.Command(binary, "-test.v", "-test.parallel="+flag.Lookup("test.parallel").Value.String(), "-test.run="+pattern)
	if deadline, ok := t.Deadline(); ok {
		// The child must time out first, because its stack traces are the useful ones.
		cmd.Args = append(cmd.Args, "-test.timeout="+(time.Until(deadline)*9/10).String())
	}
	if dir := flag.Lookup("test.gocoverdir").Value.String(); dir != "" {
		cmd.Args = append(cmd.Args, "-test.gocoverdir="+dir) // the parent reports the coverage of both
	}

	inputLog := filepath.Join(t.TempDir(), "inputs")
	cmd.Args = append(cmd.Args, "-test.testlogfile="+inputLog)
	cmd.Env = append(os.Environ(), isolatedEnv+"="+t.Name())
	out, err := cmd.CombinedOutput()

	ended := func(result string) bool { return strings.Contains(string(out), "--- "+result+": "+t.Name()+" (") }
	t.Log(strings.ReplaceAll("isolated process:\n"+string(out), "\n", "\n| "))
	if err != nil {
		t.Fatal(err)
	}

	adoptInputs(t, inputLog)
	switch {
	case ended("SKIP"):
		t.SkipNow()
	case !ended("PASS"):
		t.Fatal("the isolated process did not run the test")
	}
	return true
}

// adoptInputs uses the files and environment variables that a child process has logged. go test sees only
// the inputs of this process, and would otherwise keep its cached result after a change to them.
func adoptInputs(t *testing.T, inputLog string) {
	inputs, err := os.ReadFile(inputLog)
	if err != nil {
		t.Error(err)
	}

	dir := "." // the child's working directory
	for line := range strings.SplitSeq(string(inputs), "\n") {
		operation, name, _ := strings.Cut(line, " ")
		path := name
		if !filepath.IsAbs(path) {
			path = filepath.Join(dir, name)
		}

		switch operation {
		case "getenv":
			os.Getenv(name)
		case "chdir":
			dir = path
		case "stat":
			_, _ = os.Stat(path)
		case "open":
			if file, err := os.Open(path); err == nil { // A missing file counts as an input too.
				_ = file.Close()
			}
		}
	}
}
