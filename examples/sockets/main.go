// Sockets is a chat over a WebSocket, and a Telegram bot, that run on any number of pods.
// docs/guides/sockets.md explains it.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/middleware/redislock"
)

const maxShutdown = botWait + maxAnswer + maxPost

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	cfg, err := loadConfig()
	if err != nil {
		return err
	}

	rdb := redis.NewClient(cfg.redis)
	defer rdb.Close()

	locks, err := redislock.New(rdb) // All code that locks a chat must use the same kind of Locker.
	if err != nil {
		return err
	}
	defer locks.Close() // runs last, because it cancels the running answers

	s, err := newService(locks, redisHistory{rdb}, newModel(cfg))
	if err != nil {
		return err
	}

	mux := s.pageRoutes()
	if cfg.telegram.token != "" {
		mux.Handle("POST /telegram", cfg.telegram.webhook(s))
	}
	return serve(cfg.addr, mux, &s.running)
}

// serve handles requests until the process gets a signal, and then lets the running messages finish.
func serve(addr string, handler http.Handler, running *tracker) error {
	listener, err := net.Listen("tcp", addr)
	if err != nil {
		return fmt.Errorf("%w; set ADDR to a free address, such as localhost:8090", err)
	}

	srv := &http.Server{Handler: handler, ReadTimeout: time.Minute, WriteTimeout: time.Minute} // These limits do not apply to sockets.
	signalled, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	failed := make(chan error, 1)
	go func() { failed <- srv.Serve(listener) }()
	log.Printf("serving on http://%s/", listener.Addr())

	select {
	case err := <-failed:
		return err
	case <-signalled.Done():
	}

	stop() // A second signal ends the process immediately.
	running.close()
	log.Print("shutting down after the running answers")

	ctx, cancel := context.WithTimeout(context.Background(), maxShutdown)
	defer cancel()
	err = srv.Shutdown(ctx) // waits neither for sockets nor for a bot's answers
	return errors.Join(err, running.wait(ctx))
}
