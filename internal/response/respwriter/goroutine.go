package respwriter

import (
	"net/http"
	"reflect"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
)

// This file has the names of other modules that decide what a second goroutine may use.

const (
	ginModule      = "github.com/gin-gonic/gin"
	goZeroHandlers = "go-zero/rest/handler" // without its owner, so that a fork matches too
)

var (
	// These give a handler a pooled Context. Each has one of the functions in routerEntries.
	poolingRouters = []string{ginModule, "github.com/labstack/echo", "github.com/beego/beego", "github.com/astaxie/beego"}
	routerEntries  = []string{"Engine).ServeHTTP", "Engine).HandleContext", "Echo).ServeHTTP", "ControllerRegister).ServeHTTP"}

	// These protect their writer, but not the state of an outer router.
	bufferingTimeouts = []string{"net/http.(*timeoutHandler).", goZeroHandlers + ".(*timeoutHandler)."}

	// These return at their timeout, which then looks like a disconnect. Later versions wait for the handler.
	oldGinTimeouts = []string{"gin-contrib/timeout@v0.", "gin-contrib/timeout@v1.0.", "gin-contrib/timeout@v1.1.", "gin-contrib/timeout@v1.2.0"}
)

// A stack describes a goroutine that net/http has not started.
type stack struct {
	servesHTTP3     bool // whether the goroutine is the server's own
	awaited         bool // whether middleware that waits for the handler has started it
	buffers         bool // whether one of bufferingTimeouts has started it
	callsChi        bool // whether a router of chi was called on it
	chiRoutings     int  // number of chi's routers that have matched a pattern on it
	callsRouter     bool // whether a pooling router was called on it, and so keeps its Context
	continuesRouter bool // whether such a router was called on another goroutine
}

// readStack lets the outermost frame of a router decide.
func readStack() (s stack) {
	frames := runtime.CallersFrames(callers(make([]uintptr, usualDepth)))
	for more := true; more; {
		var f runtime.Frame
		f, more = frames.Next()
		s.add(f)
	}
	return s
}

// add notes f, which is the caller of the frames so far.
func (s *stack) add(f runtime.Frame) {
	switch { // Inlining gives a closure the name of its caller, and a build tool can rename a file.
	case strings.Contains(f.Function, "/http3."):
		s.servesHTTP3 = true
	case strings.Contains(f.File, "/gin-contrib/timeout"):
		s.awaited = !containsAny(f.File, oldGinTimeouts) && !linksOldGinTimeout()
	case containsAny(f.Function, bufferingTimeouts):
		s.buffers = true
	case strings.Contains(f.Function, "go-chi/chi"):
		s.callsChi = strings.HasSuffix(f.Function, "Mux).ServeHTTP")
		if strings.HasSuffix(f.Function, "Mux).routeHTTP") {
			s.chiRoutings++
		}
	case containsAny(f.Function, poolingRouters), containsAny(f.File, poolingRouters):
		s.callsRouter = containsAny(f.Function, routerEntries)
		s.continuesRouter = !s.callsRouter
	}
}

// foreignWriterAroundGoZero reports whether w leads to go-zero's timeout, and that timeout writes to a wrapper
// of another module, such as a compressor. A pool can give that wrapper to another user at any moment.
func foreignWriterAroundGoZero(w http.ResponseWriter) bool {
	goZeroModule := "" // known once the search has passed the timeout's writer
	v := reflect.ValueOf(w)
	for depth := 0; v.IsValid() && depth < maxDepth; depth++ {
		pkg := packageOf(v)
		foreign := !strings.HasPrefix(pkg, goZeroModule) && !(serverWriterRef{v}).ofNetHTTP()
		if goZeroModule != "" && foreign {
			return true
		}

		if strings.HasSuffix(pkg, goZeroHandlers) {
			goZeroModule = strings.TrimSuffix(pkg, "rest/handler")
		}
		v = wrappedWriter(v)
	}
	return false
}

// linksOldGinTimeout is for a vendored file, whose path has no version. It misses a replace directive.
var linksOldGinTimeout = sync.OnceValue(func() bool {
	build, ok := debug.ReadBuildInfo()
	return ok && slices.ContainsFunc(build.Deps, func(m *debug.Module) bool { return containsAny(m.Path+"@"+m.Version, oldGinTimeouts) })
})

func containsAny(s string, parts []string) bool {
	return slices.ContainsFunc(parts, func(part string) bool { return strings.Contains(s, part) })
}
