package main

import (
	"syscall"
	"time"
	"unsafe"
)

// occupyProcessor keeps other goroutines off this goroutine's processor for d, or until a signal
// arrives. It uses no CPU time, so many overloaded pods can run on a small machine.
func occupyProcessor(d time.Duration) {
	if d > 0 {
		length := syscall.NsecToTimespec(int64(d))
		_, _, _ = syscall.RawSyscall(syscall.SYS_NANOSLEEP, uintptr(unsafe.Pointer(&length)), 0, 0)
	}
}
