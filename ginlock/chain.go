package ginlock

import (
	"net/http"
	"reflect"
	"sync"

	"github.com/gin-gonic/gin"

	"github.com/reqlock/reqlock/internal/guard/degrade"
	"github.com/reqlock/reqlock/internal/stores/optional"
)

// knownGin reports whether this version of gin has the private fields that this file reads.
// Otherwise a guard warns and guards every request, and QuietAborts hides no panic from a guard.
var knownGin = func() bool {
	c, engine := reflect.ValueOf(&gin.Context{}).Elem(), reflect.ValueOf(&gin.Engine{}).Elem()
	for _, name := range []string{"allNoRoute", "noRoute", "allNoMethod", "noMethod"} {
		if engine.FieldByName(name).Kind() != reflect.Slice {
			return false
		}
	}
	return c.FieldByName("handlers").Kind() == reflect.Slice && c.FieldByName("index").CanInt() &&
		c.FieldByName("engine").Kind() == reflect.Pointer
}()

// position returns the chain that c runs, and the index of the running handler. gin has no API for them.
func position(c *gin.Context) (chain uintptr, index int, last bool) {
	if !knownGin {
		return 0, 0, false
	}
	v := reflect.ValueOf(c).Elem()
	handlers, index := v.FieldByName("handlers"), int(v.FieldByName("index").Int())
	return handlers.Pointer(), index, handlers.Len() > 0 && index == handlers.Len()-1
}

// bypassed reports whether the request matches no route and the guard comes from router.Use. Such
// a request must get 404 and not 400. catchAll is true if NoRoute or NoMethod has handlers.
func (h *handlers) bypassed() (bypassed, catchAll bool) {
	if h.c.FullPath() != "" || !knownGin {
		return false, false
	}
	if engine := reflect.Indirect(reflect.ValueOf(h.c).Elem().FieldByName("engine")); engine.IsValid() {
		for allField, ownField := range map[string]string{"allNoRoute": "noRoute", "allNoMethod": "noMethod"} {
			if all, own := engine.FieldByName(allField), engine.FieldByName(ownField); all.Pointer() == h.chain {
				return h.index < all.Len()-own.Len(), own.Len() > 0
			}
		}
	}
	return false, false
}

// A warning is a handler that only makes the guard report a problem.
type warning struct{ cause, message string }

var (
	_ optional.Bypasser = warning{}

	noRoute = warning{"no_route", "a request that matches no route was served without the guard of router.Use: " +
		"call router.NoRoute(guard, handler) or NoMethod, or put the guard on a group if that handler needs none"}
	unknownGin = warning{"unknown_gin", "ginlock cannot read the handler chain of this version of gin, so it also guards unknown paths, " +
		"and reports no misplaced guard: upgrade reqlock, or use an earlier gin"}
	guardLast = warning{"guard_last", "no handler follows the guard, so it protects nothing: put the guard before the handler; " +
		"oapi-codegen's GinServerOptions.Middlewares end before the operation starts, so pass your authentication and then the guard to router.Use"}
)

func (warning) ServeHTTP(http.ResponseWriter, *http.Request) {}

func (w warning) Bypass(problems *degrade.Reporter) {
	problems.ReportInBackground(degrade.Problem{Feature: degrade.Guard, Cause: w.cause, Message: w.message}, nil)
}

// enteredKey marks a request on an unknown gin, until router.HandleContext clears gin's values.
const enteredKey = "reqlock.entered"

// forwarded reports whether router.HandleContext has restarted the chain inside the outer guard,
// and has replaced a writer that the outer guard needs. A compressor that has started again keeps
// the response, because it would corrupt any other one.
func (h *handlers) forwarded(outer *handlers) bool {
	compressed := h.c.Request.Header["Accept-Encoding"] != nil && h.c.Writer.Header()["Content-Encoding"] != nil
	restarted := outer.restartedAt(h.chain, h.index) || (!knownGin && !h.c.GetBool(enteredKey))
	return restarted && outer.shared != nil && !compressed
}

// restartedAt reports whether a handler inside the guard can have reached the position only
// through router.HandleContext.
func (h *handlers) restartedAt(chain uintptr, index int) bool {
	return knownGin && (chain != h.chain || index <= h.index)
}

// endForward must be deferred. It passes the header through all guards, because HandleContext
// commits it next. It also notes a panic, which a restarted gin.Recovery would hide from them.
func (w *writer) endForward(c *gin.Context) {
	p := recover()
	for ; w != nil; w = w.outer {
		w.panicked = w.panicked || p != nil
		w.end(w.panicked || len(c.Errors) > 0)
		w.client.mu.Lock()
		w.client.paused = true
		if w.outer == nil && w.begun && !w.discarded {
			w.client.WriteHeaderNow() // Otherwise gin adds its own body to a 404 that the guard has buffered.
		}
	}
	if p != nil {
		panic(p)
	}
}

// A client is the writer that the guard receives. With WithJoin, another goroutine writes to it.
// That goroutine must pause while HandleContext uses gin's writer.
type client struct {
	gin.ResponseWriter
	mu     sync.Mutex // held during a call or a pause
	paused bool
}

func (w *client) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func (w *client) Header() http.Header {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.ResponseWriter.Header()
}

func (w *client) Write(p []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.ResponseWriter.Write(p)
}

func (w *client) Flush() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.ResponseWriter.Flush()
}

func (w *client) resume() {
	if w.paused {
		w.paused = false
		w.mu.Unlock()
	}
}
