// Chat is a chat service on gin and OpenAI's SDK that runs on any number of pods.
// docs/guides/chat.md explains it.
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/middleware/redislock"
)

const (
	maxUpload  = time.Minute
	maxRequest = maxAnswer + time.Minute // The extra minute covers the waits for the key and for a slot.
)

func main() {
	gin.SetMode(gin.ReleaseMode)
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	cfg, err := loadConfig()
	if err != nil {
		return err
	}

	options, err := redisOptions(cfg.redisAddr)
	if err != nil {
		return err
	}
	rdb := redis.NewClient(options)
	defer rdb.Close()

	locks, err := redislock.New(rdb) // It is the faster Redis Locker, and serves waiting requests in order.
	if err != nil {
		return err
	}
	defer locks.Close() // runs after the server has shut down

	limits, err := newLimits(locks, cfg)
	if err != nil {
		return err
	}

	chats := &service{history: redisHistory{rdb}, model: newModel(cfg)}
	router, err := newRouter(locks, chats, cfg.pageHint, limits...)
	if err != nil {
		return err
	}
	return serve(cfg.addr, router)
}

// serve handles requests until the process gets a signal, and then lets the running answers finish.
func serve(addr string, handler http.Handler) error {
	listener, err := net.Listen("tcp", addr)
	if err != nil {
		return fmt.Errorf("%w; set ADDR to a free address, such as localhost:8090", err)
	}

	// WriteTimeout disconnects a silent client, which would keep its answer in memory and block Shutdown.
	srv := &http.Server{Handler: handler, ReadTimeout: maxUpload, WriteTimeout: maxUpload + maxRequest}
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
	log.Print("shutting down after the running answers")

	ctx, cancel := context.WithTimeout(context.Background(), maxRequest)
	defer cancel()
	return srv.Shutdown(ctx)
}
