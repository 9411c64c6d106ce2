package proctest

import (
	"os/exec"
	"syscall"
)

// afterTestBinary runs a shell script, with arg as $1, when this process exits for any reason,
// unless disarm is called first. The caller must keep disarm reachable, because it holds the pipe
// open.
//
// A shell waits for EOF on a pipe that only this process holds open. The kernel closes the pipe
// even after SIGKILL. Linux's Pdeathsig would be shorter, but macOS lacks it, and it fires when
// the forking thread ends instead of when the process ends.
func afterTestBinary(script, arg string) (disarm func(), err error) {
	dog := exec.Command("sh", "-c", "read _; "+script, "sh", arg)
	dog.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // Ctrl-C must not reach the watchdog.
	if _, err := dog.StdinPipe(); err != nil {
		return nil, err
	}
	if err := dog.Start(); err != nil {
		return nil, err
	}

	return func() {
		_ = dog.Process.Kill()
		_ = dog.Wait() // closes the pipe as well
	}, nil
}
