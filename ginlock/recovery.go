package ginlock

import "runtime"

// calledByRecovery reports whether gin.Recovery is writing its response on this goroutine.
//
// Recovery calls c.Error and then c.AbortWithStatus. A handler makes the same calls
// to leave its response to outer middleware, so only the stack shows the difference.
func calledByRecovery() bool {
	var callers [32]uintptr // enough for gin's own calls and for inner writers
	n := runtime.Callers(0, callers[:])
	frames := runtime.CallersFrames(callers[:n])
	for {
		frame, more := frames.Next()
		if frame.Function == "github.com/gin-gonic/gin.defaultHandleRecovery" {
			return true
		}
		if !more {
			return false
		}
	}
}

// noteRecovery makes all guards of the request share the response of gin.Recovery, despite its
// error. Otherwise each follower would run the handler that has panicked.
func (w *writer) noteRecovery() {
	for ; w != nil; w = w.outer {
		w.recovered = true
	}
}
