// Chat is the program of docs/guides/chat.md.
package main

import (
	"cmp"
	"context"
	_ "embed"
	"log"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/middleware/redislock"
)

func main() {
	gin.SetMode(gin.ReleaseMode)
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	rdb := redis.NewClient(&redis.Options{Addr: cmp.Or(os.Getenv("REDIS_ADDR"), "localhost:6379")})
	defer rdb.Close()
	locks, err := redislock.New(rdb)
	if err != nil {
		return err
	}
	defer locks.Close() // runs after the server has shut down
	limits, err := newLimits(locks)
	if err != nil {
		return err
	}
	router, err := newRouter(locks, &service{redisHistory{rdb}, newModel()}, limits...)
	if err != nil {
		return err
	}

	srv := &http.Server{Addr: cmp.Or(os.Getenv("ADDR"), "localhost:8080"), Handler: router, ReadTimeout: time.Minute}
	signalled, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	failed := make(chan error, 1)
	go func() { failed <- srv.ListenAndServe() }()
	log.Print("serving on ", srv.Addr)
	select {
	case err := <-failed:
		return err
	case <-signalled.Done():
	}
	// The extra minute covers the waits for the key and for a slot.
	ctx, cancel := context.WithTimeout(context.Background(), maxAnswer+time.Minute)
	defer cancel()
	return srv.Shutdown(ctx)
}

//go:embed index.html
var page []byte

func servePage(c *gin.Context) { c.Data(http.StatusOK, "text/html; charset=utf-8", page) }
