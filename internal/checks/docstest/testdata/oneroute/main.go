package main

import (
	"cmp"
	"fmt"
	"log"
	"net/http"
	"os"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

func main() {
	rdb := redis.NewClient(&redis.Options{Addr: cmp.Or(os.Getenv("REDIS_ADDR"), "localhost:6379")})
	locks, err := redsynclock.New(rdb) // one Locker for the whole pod
	if err != nil {
		log.Fatal(err)
	}
	defer locks.Close()

	key := keyfuncs.Join(keyfuncs.Header("X-User-ID"), keyfuncs.PathValue("session"))
	guarded := httplock.New(locks, key, middleware.WithWait(time.Second))

	mux := http.NewServeMux()
	mux.Handle("POST /sessions/{session}/messages", guarded(http.HandlerFunc(send)))
	log.Fatal(http.ListenAndServe(cmp.Or(os.Getenv("ADDR"), "localhost:8080"), mux))
}

func send(w http.ResponseWriter, r *http.Request) {
	select {
	case <-time.After(3 * time.Second): // your work
		fmt.Fprintln(w, "sent")
	case <-r.Context().Done(): // The client has left, or the lock is lost.
	}
}
