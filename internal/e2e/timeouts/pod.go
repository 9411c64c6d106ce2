// Command timeouts is a pod that runs guards behind timeout middleware. Its tests check that no client
// gets another's response, and run the samples for go-zero and other frameworks.
//
//	timeouts ADDRESS go-zero|embedding|unwrapping
package main

import (
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/zeromicro/go-zero/core/conf"
	"github.com/zeromicro/go-zero/rest"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
)

const (
	timeout = 10 * time.Millisecond // of all routes except /echo
	goZero  = "go-zero"
)

func main() { log.Fatal(serve(os.Args[1], os.Args[2])) }

func serve(addr, stack string) error {
	routes, err := newRoutes()
	if err != nil {
		return err
	}
	if stack == goZero {
		return serveGoZero(addr, routes)
	}

	mux := http.NewServeMux()
	mux.HandleFunc("/echo", echo)
	for path, route := range routes {
		mux.Handle(path, sitetest.Timeout(sitetest.TimeoutKind(stack), timeout, route))
	}
	return http.ListenAndServe(addr, mux)
}

func serveGoZero(addr string, routes map[string]http.Handler) error {
	server, err := newGoZero(addr)
	if err != nil {
		return err
	}
	log.SetOutput(os.Stderr) // The test reads the panics that net/http logs.

	server.AddRoute(rest.Route{Method: http.MethodPost, Path: "/echo", Handler: echo}, rest.WithTimeout(time.Minute))
	for path, route := range routes {
		server.AddRoute(rest.Route{Method: http.MethodPost, Path: path, Handler: route.ServeHTTP}, rest.WithTimeout(timeout))
	}
	server.Start()
	return http.ErrServerClosed
}

// goZeroConfig keeps go-zero's default middleware, except for two kinds that would reject the tests'
// requests: the breaker after many timeouts, and load shedding on a busy machine.
const goZeroConfig = `
Name: test
Host: %s
Port: %s
Log: {Level: severe, Stat: false}
Middlewares: {Breaker: false, Shedding: false}
`

func newGoZero(addr string) (*rest.Server, error) {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, err
	}

	var config rest.RestConf
	if err := conf.LoadFromYamlBytes(fmt.Appendf(nil, goZeroConfig, host, port), &config); err != nil {
		return nil, err
	}
	return rest.NewServer(config)
}

// newRoutes returns the routes that time out, by their paths.
func newRoutes() (map[string]http.Handler, error) {
	locks := memlock.New()
	user := keyfuncs.Header("X-User")
	payments, err := preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: user})
	if err != nil {
		return nil, err
	}

	handler := http.HandlerFunc(payOrRollBack)
	return map[string]http.Handler{
		"/unguarded": handler,
		"/plain":     httplock.New(locks, user)(handler),
		"/detach":    httplock.New(locks, user, middleware.WithDetach(time.Minute))(handler),
		"/maxhold":   httplock.New(locks, user, middleware.WithMaxHold(timeout*9/10))(handler),
		"/join":      httplock.New(locks, user, middleware.WithJoin(join.New(nil)))(handler),
		"/payments":  httplock.Wrap(payments)(handler),
	}, nil
}

// payOrRollBack ends at about the moment of the timeout. It rolls back if it was cancelled.
func payOrRollBack(w http.ResponseWriter, r *http.Request) {
	select {
	case <-time.After(timeout/2 + rand.N(timeout)):
	case <-r.Context().Done():
	}

	if r.Context().Err() != nil {
		fmt.Fprint(w, rolledBack)
		panic(http.ErrAbortHandler)
	}
	echo(w, r)
}

// rolledBack is the body of a success that the handler takes back.
const rolledBack = "rolled back"

func echo(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, bodyFor(r.Header.Get("X-User"))) }

func bodyFor(user string) string { return strings.Repeat("<"+user+">", 50) }
