package proctest

import (
	"context"
	"errors"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// patience is the timeout of every wait. It is much longer than any operation, but shorter than
// the timeout of go test, whose report would not name the operation that hung.
const patience = 20 * time.Second

// ErrExited is returned by [Process.Await] if the process exits before it prints the line.
var ErrExited = errors.New("proctest: the process has exited")

// A Process is a program started by [Start]. Its methods may be called concurrently. Methods that
// can fail the test must be called from the test's goroutine, like [testing.T.FailNow].
type Process struct {
	t   testing.TB
	cmd *exec.Cmd // template for each run
	out *output

	mu  sync.Mutex
	cur *run
}

// run is one run of the program. Restart begins a new run.
type run struct {
	cmd    *exec.Cmd
	exited chan struct{} // closed once it is reaped and its output read
}

// Start starts a program. It uses only the path, arguments, environment and directory of cmd. The
// process gets its own process group, and its stdout and stderr are collected.
//
// When the test ends, after the cleanups registered later, the process and the
// rest of its group are killed and waited for.
func Start(t testing.TB, cmd *exec.Cmd) *Process {
	t.Helper()
	p := &Process{t: t, cmd: cmd, out: newOutput()}
	t.Cleanup(func() {
		p.Kill()
		if t.Failed() {
			t.Logf("output of %s:\n%s", cmd, p.Output())
		}
	})
	p.Restart()
	return p
}

// Restart kills the process if it still runs, and starts the program again as
// [Start] did. From then on WaitFor and Await look at the new run's output.
func (p *Process) Restart() {
	p.t.Helper()
	p.Kill()
	p.out.begin()
	r, err := launch(p.cmd, p.out)
	if err != nil {
		p.out.end()
		p.t.Fatalf("proctest: start %s: %v", p.cmd.Path, err)
	}
	p.mu.Lock()
	p.cur = r
	p.mu.Unlock()
}

func launch(like *exec.Cmd, out *output) (*run, error) {
	cmd := exec.Command(like.Path)
	cmd.Args, cmd.Env, cmd.Dir, cmd.Err = like.Args, like.Env, like.Dir, like.Err
	cmd.Stdout, cmd.Stderr = out, out
	cmd.WaitDelay = time.Second // another process of the group can keep the output open
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if err := cmd.Start(); err != nil {
		return nil, err
	}

	r := &run{cmd: cmd, exited: make(chan struct{})}
	// The watchdog kills this process if the test binary is killed.
	disarm, err := afterTestBinary(`kill -s KILL -- "-$1"`, strconv.Itoa(cmd.Process.Pid))
	if err != nil {
		r.kill()
		_ = cmd.Wait()
		return nil, err
	}

	go func() {
		_ = cmd.Wait() // The test checks the result with ExitCode.
		disarm()
		out.end()
		close(r.exited)
	}()
	return r, nil
}

// current returns the latest run, or nil if the program could not be started.
func (p *Process) current() *run {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.cur
}

// Pid returns the process ID, which is also the ID of the process group.
func (p *Process) Pid() int { return p.current().cmd.Process.Pid }

// Output returns the last MiB of the process's stdout and stderr, across all runs.
func (p *Process) Output() string { return p.out.String() }

// WaitFor returns the first line of the current run's output that contains s, and waits for it if
// necessary. The test fails if the process exits first or the wait times out.
func (p *Process) WaitFor(s string) string {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	line, err := p.Await(ctx, s)
	if err != nil {
		p.t.Fatalf("proctest: wait for %q from %s: %v", s, p.cmd.Path, err)
	}
	return line
}

// Await is like WaitFor, but returns [ErrExited] or the cause of ctx instead of failing the test.
func (p *Process) Await(ctx context.Context, s string) (string, error) {
	for {
		line, found, ended, more := p.out.find(s)
		switch {
		case found:
			return line, nil
		case ended:
			return "", ErrExited
		}
		select {
		case <-more:
		case <-ctx.Done():
			return "", context.Cause(ctx)
		}
	}
}

// Exited is closed once the process has ended and its output is complete.
func (p *Process) Exited() <-chan struct{} { return p.current().exited }

// ExitCode waits until the process exits and returns its exit code, or -1 if a signal ended it.
// The test fails if the process does not exit.
func (p *Process) ExitCode() int {
	p.t.Helper()
	r := p.current()
	select {
	case <-r.exited:
	case <-time.After(patience):
		p.t.Fatalf("proctest: wait for %s: still running", p.cmd.Path)
	}
	return r.cmd.ProcessState.ExitCode()
}

// Kill kills the process and the rest of its group (SIGKILL) and waits until
// it is gone. It works on a paused process and does nothing to an ended one.
func (p *Process) Kill() {
	if r := p.current(); r != nil {
		r.kill()
		<-r.exited
	}
}

// kill kills the whole process group. Otherwise the children that redis-server forks to rewrite
// its files would keep writing to a directory that is about to be removed.
func (r *run) kill() {
	select {
	case <-r.exited: // Already reaped. The pid may have been reused.
	default:
		_ = syscall.Kill(-r.cmd.Process.Pid, syscall.SIGKILL)
	}
}

// Pause stops the process (SIGSTOP) without closing its connections. It waits until the process
// has stopped, because a busy machine can delay the signal.
func (p *Process) Pause() {
	p.t.Helper()
	p.signal(syscall.SIGSTOP)
	for deadline := time.Now().Add(patience); !p.stopped(); {
		if time.Now().After(deadline) {
			p.t.Fatalf("proctest: pause %s: the process did not stop", p.cmd.Path)
		}
	}
}

func (p *Process) stopped() bool {
	state, err := exec.Command("ps", "-o", "state=", "-p", strconv.Itoa(p.Pid())).Output()
	return err == nil && strings.HasPrefix(strings.TrimSpace(string(state)), "T")
}

// Resume continues a paused process (SIGCONT).
func (p *Process) Resume() { p.t.Helper(); p.signal(syscall.SIGCONT) }

// Throttle lets the process run only for the first part of each period, as a container's CPU limit
// does. It continues until stop is called or the test ends.
func (p *Process) Throttle(run, period time.Duration) (stop func()) {
	process := p.current().cmd.Process
	ctx, cancel := context.WithCancel(context.Background())
	var throttling sync.WaitGroup

	throttling.Go(func() {
		for ctx.Err() == nil { // A signal fails only if the process has ended.
			time.Sleep(run)
			_ = process.Signal(syscall.SIGSTOP)
			time.Sleep(period - run)
			_ = process.Signal(syscall.SIGCONT)
		}
	})

	stop = func() {
		cancel()
		throttling.Wait()
	}
	p.t.Cleanup(stop)
	return stop
}

// Interrupt asks the process to end (SIGINT), as Ctrl-C does; see ExitCode.
func (p *Process) Interrupt() { p.t.Helper(); p.signal(syscall.SIGINT) }

// Terminate asks the process to end (SIGTERM), as an orchestrator does.
func (p *Process) Terminate() { p.t.Helper(); p.signal(syscall.SIGTERM) }

func (p *Process) signal(sig syscall.Signal) {
	p.t.Helper()
	// os.Process does not signal a reaped process, so a reused pid is safe.
	if err := p.current().cmd.Process.Signal(sig); err != nil {
		p.t.Fatalf("proctest: send %v to %s: %v", sig, p.cmd.Path, err)
	}
}
