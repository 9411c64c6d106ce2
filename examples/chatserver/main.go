// Chatserver is an OpenAI-compatible chat server. It answers the messages of each
// session one after another, even if several processes serve that session.
//
//	go run ./examples/chatserver
//
// guard.go contains the reqlock set-up, and -h lists the flags.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/gin-gonic/gin"
	"github.com/redis/go-redis/v9/logging"

	"github.com/reqlock/reqlock/examples/chatserver/demomodel"
	"github.com/reqlock/reqlock/examples/chatserver/page"
	"github.com/reqlock/reqlock/examples/chatserver/upstream"
	"github.com/reqlock/reqlock/middleware/lock"
)

func main() {
	gin.SetMode(gin.ReleaseMode)
	logging.Disable() // go-redis logs every failed dial. The Locker logs an outage once.

	// The first signal starts a graceful shutdown. The second ends the process.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, func() {
		stop()
		slog.Info("shutting down after the running answers; send a second signal to exit now", "most", drainTime)
	})

	c, err := parseConfig(os.Args[1:], os.Getenv)
	if errors.Is(err, flag.ErrHelp) {
		fmt.Print(help)
		return
	}
	if err != nil {
		fail(2, fmt.Errorf("%w (-h explains the flags)", err))
	}
	if err := run(ctx, c, os.Stdout); err != nil {
		fail(1, err)
	}
}

func fail(code int, err error) {
	fmt.Fprintln(os.Stderr, "chatserver:", strings.ReplaceAll(err.Error(), "\n", "; "))
	os.Exit(code)
}

// run serves until ctx is cancelled.
func run(ctx context.Context, c config, out io.Writer) error {
	rdb, closeRedis, err := openRedis(ctx, c)
	if err != nil {
		return err
	}
	defer closeRedis()
	demo := &page.Page{
		Policy:        string(c.policy),
		Wait:          c.wait,
		Fallback:      string(c.fallback),
		ReplayPrompts: c.replayPrompts,
		Priced:        c.money.prices != nil,
		Unguarded:     c.upstream == nil,
	}
	observe, metricsHandler := newMetrics()
	locks, err := newLocker(rdb, c, func(ctx context.Context, e lock.Event) {
		demo.Observe(e)
		observe(ctx, e)
	})
	if err != nil {
		return err
	}
	defer locks.Close()
	g, err := newGuards(locks, c, observe)
	if err != nil {
		return err
	}
	inspector, err := newInspector(locks)
	if err != nil {
		return err
	}

	var b backend = demomodel.Model{Delay: c.modelDelay}
	if c.upstream != nil {
		b = upstream.New(c.upstream, c.apiKey)
	}
	l, err := net.Listen("tcp", c.listen)
	if errors.Is(err, syscall.EADDRINUSE) {
		return fmt.Errorf("%w: choose another address with -listen", err)
	}
	if err != nil {
		return err
	}
	announce(out, c, l.Addr())
	return serve(ctx, l, newRouter(b, g, demo, metricsHandler, inspector))
}

// announce prints the configuration. Its last line means that the server is ready.
func announce(out io.Writer, c config, addr net.Addr) {
	model := demomodel.Name + ", built in"
	if c.upstream != nil {
		model = "upstream " + c.upstream.String()
	}
	redis := "embedded, for this process only; use -redis to share locks between pods"
	if c.redis != nil {
		redis = c.redis.Addr
	}
	fmt.Fprintf(out, "chatserver: model: %s\nchatserver: redis: %s\nchatserver: locker: %s\nchatserver: open %s\n", model, redis, c.locker, pageURL(addr))
}

// pageURL returns the URL at which a local browser reaches addr.
func pageURL(addr net.Addr) string {
	tcp := addr.(*net.TCPAddr)
	host := tcp.IP.String()
	if tcp.IP.IsUnspecified() {
		host = "localhost"
	}
	return fmt.Sprintf("http://%s/", net.JoinHostPort(host, fmt.Sprint(tcp.Port)))
}
