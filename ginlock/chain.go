package ginlock

import (
	"reflect"

	"github.com/gin-gonic/gin"
)

// knownGin reports whether this version of gin has the private fields that this file reads.
// Otherwise a guard warns and guards every request, and QuietAborts hides no panic from a guard.
var knownGin = func() bool {
	engine := reflect.ValueOf(&gin.Engine{}).Elem()
	for _, name := range []string{"allNoRoute", "noRoute", "allNoMethod", "noMethod"} {
		if engine.FieldByName(name).Kind() != reflect.Slice {
			return false
		}
	}

	c := reflect.ValueOf(&gin.Context{}).Elem()
	return c.FieldByName("handlers").Kind() == reflect.Slice &&
		c.FieldByName("index").CanInt() &&
		c.FieldByName("engine").Kind() == reflect.Pointer
}()

// A position identifies a handler in one of gin's chains. It is zero on an unknown gin.
type position struct {
	chain uintptr // address of the chain's first handler
	index int
}

// currentPosition returns the position of the running handler, and whether that handler is the last
// of its chain. gin has no API for them.
func currentPosition(c *gin.Context) (pos position, isLast bool) {
	if !knownGin {
		return position{}, false
	}

	fields := reflect.ValueOf(c).Elem()
	chain := fields.FieldByName("handlers")
	index := int(fields.FieldByName("index").Int())
	isLast = chain.Len() > 0 && index == chain.Len()-1
	return position{chain: chain.Pointer(), index: index}, isLast
}

// restartedSince reports whether a request can have moved from earlier to p only through
// router.HandleContext. Without that call, a request advances within one chain.
func (p position) restartedSince(earlier position) bool {
	return knownGin && (p.chain != earlier.chain || p.index <= earlier.index)
}

// unmatchedChains names the fields of gin.Engine that serve a request without a route. The chain
// "all" has the middleware of router.Use, followed by the handlers of "catchAll".
var unmatchedChains = []struct{ all, catchAll string }{
	{all: "allNoRoute", catchAll: "noRoute"},
	{all: "allNoMethod", catchAll: "noMethod"},
}

// bypassed reports whether the request matches no route and the guard comes from router.Use.
// hasCatchAll is true if NoRoute or NoMethod has handlers for the request.
func (h *handlers) bypassed() (bypassed, hasCatchAll bool) {
	matchesRoute := h.c.FullPath() != ""
	if matchesRoute || !knownGin {
		return false, false
	}
	engine := reflect.Indirect(reflect.ValueOf(h.c).Elem().FieldByName("engine"))
	if !engine.IsValid() {
		return false, false
	}

	for _, names := range unmatchedChains {
		all := engine.FieldByName(names.all)
		if all.Pointer() != h.position.chain {
			continue
		}
		catchAll := engine.FieldByName(names.catchAll)
		guardFromUse := h.position.index < all.Len()-catchAll.Len()
		return guardFromUse, catchAll.Len() > 0
	}
	return false, false
}
