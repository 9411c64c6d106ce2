package docstest_test

import (
	"encoding/json"
	"net/http"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// This file holds the code of docs/guides/locking.md. The guide's program is testdata/oneroute.

func oneGinRoute(locks lock.Locker, key keyfuncs.Func) http.Handler {
	guarded := ginlock.New(locks, key, middleware.WithWait(time.Second))

	router := gin.Default()
	router.Use(ginlock.QuietAborts()) // a response that the guard aborts is not a crash
	router.POST("/sessions/:session/messages", guarded, func(c *gin.Context) {
		c.String(http.StatusOK, "sent\n")
	})
	return router
}

func tunedGuard(rdb *redis.Client, key keyfuncs.Func, serve func(func(http.Handler) http.Handler)) error {
	locks, err := redsynclock.New(rdb, redsynclock.WithBackoff(5*time.Millisecond, 50*time.Millisecond))
	if err != nil {
		return err
	}
	guarded := httplock.New(locks, key,
		middleware.WithWait(10*time.Second),
		middleware.WithTTL(30*time.Second),
		middleware.WithMaxHold(2*time.Minute))
	serve(guarded)
	return locks.Close()
}

func skipReads(locks lock.Locker, key keyfuncs.Func) func(http.Handler) http.Handler {
	isRead := func(r *http.Request) bool { return r.Method == http.MethodGet || r.Method == http.MethodHead }
	guarded := httplock.New(locks, key, middleware.WithSkip(isRead))
	return guarded
}

func customDenial(locks lock.Locker, key keyfuncs.Func) func(http.Handler) http.Handler {
	deny := func(w http.ResponseWriter, _ *http.Request, d middleware.Denial) {
		message := d.Detail
		if d.Reason == middleware.Busy || d.Reason == middleware.QueueFull {
			message = "Your previous request is still running."
		}
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(d.Status) // Without this line, the client gets 200.
		_ = json.NewEncoder(w).Encode(map[string]any{"code": d.Reason, "message": message})
	}
	guarded := httplock.New(locks, key, middleware.WithDeny(deny))
	return guarded
}

func configuredGuard(mux *http.ServeMux, locks lock.Locker, key keyfuncs.Func, wait time.Duration, send http.HandlerFunc) error {
	guard, err := middleware.NewGuard(locks, key, middleware.WithWait(wait))
	if err != nil {
		return err // lists every invalid argument
	}
	guarded := httplock.Wrap(guard) // in gin: ginlock.Wrap(guard)
	mux.Handle("POST /sessions/{session}/messages", guarded(http.HandlerFunc(send)))
	return nil
}
