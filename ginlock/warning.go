package ginlock

import (
	"net/http"

	"github.com/reqlock/reqlock/internal/guard/degrade"
	"github.com/reqlock/reqlock/internal/stores/optional"
	"github.com/reqlock/reqlock/middleware"
)

// warn reports a set-up problem to the observer of g. A Guard has no exported method for that, so
// the warning travels through Serve, which recognises an [optional.Bypasser]. The call takes no
// lock and writes no response.
func (h *handlers) warn(g *middleware.Guard, w warning) {
	g.Serve(h.c.Writer, h.request, w)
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
