package docstest_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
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

// This file holds the code of docs/guides/locking.md, and the version check of docs/reference/lockers.md.
// The guide's program is testdata/oneroute.

func oneGinRoute(locks lock.Locker, key keyfuncs.Func) http.Handler {
	guarded := ginlock.New(locks, key, middleware.WithWait(time.Second))

	router := gin.Default()
	router.Use(ginlock.QuietAborts()) // a response that the guard aborts is not a crash
	router.POST("/sessions/:session/messages", guarded, func(c *gin.Context) {
		c.String(http.StatusOK, "sent\n")
	})
	return router
}

func identifyGuest(c *gin.Context) {
	id, err := keyfuncs.Cookie("guest")(c.Request)
	if err != nil {
		c.AbortWithStatus(http.StatusUnauthorized)
		return
	}
	c.Set("userID", "guest:"+id)
}

type userIDKey struct{}

func userFromContext(mux *http.ServeMux, locks lock.Locker, authenticate func(http.Handler) http.Handler, checkout http.HandlerFunc) {
	user := func(r *http.Request) (string, error) {
		id, _ := r.Context().Value(userIDKey{}).(string) // set by your authenticate
		return id, nil
	}
	guarded := httplock.New(locks, keyfuncs.Join(keyfuncs.Const("user"), user), middleware.WithDetach(time.Minute))
	mux.Handle("POST /checkout", authenticate(guarded(http.HandlerFunc(checkout))))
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
	mux.HandleFunc("POST /sessions/{session}/stop", guard.Stop) // in gin: ginlock.Stop(guard)
	return nil
}

func loadStatus(ctx context.Context, tx *sql.Tx, order string) (status string, err error) {
	err = tx.QueryRowContext(ctx, "SELECT status FROM orders WHERE id = $1 FOR UPDATE", order).Scan(&status)
	return status, err
}

func setStatus(ctx context.Context, tx *sql.Tx, order, status string) (written bool, err error) {
	lease, ok := lock.From(ctx)
	if !ok {
		return false, errors.New("the request holds no lock") // It was skipped, or has no guard.
	}
	result, err := tx.ExecContext(ctx,
		"UPDATE orders SET status = $2, fence = $3 WHERE id = $1 AND fence <= $3",
		order, status, lease.Fence())
	if err != nil {
		return false, err
	}
	rows, err := result.RowsAffected()
	return rows == 1, err
}

func save(ctx context.Context, db *sql.DB, document, body string, version int64) (saved bool, err error) {
	result, err := db.ExecContext(ctx,
		"UPDATE documents SET body = $2, version = $3 WHERE id = $1 AND version < $3",
		document, body, version)
	if err != nil {
		return false, err
	}
	rows, err := result.RowsAffected()
	return rows == 1, err
}

// internal/e2e/guides runs this route.
func _(router *gin.Engine, locks lock.Locker, key keyfuncs.Func, transaction, pay gin.HandlerFunc) {
	guarded := ginlock.New(locks, key, middleware.WithWait(30*time.Second), middleware.WithDetach(time.Minute))
	router.POST("/orders/:order/pay", guarded, transaction, pay) // not router.Use(transaction)
}
