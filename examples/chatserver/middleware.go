package main

import (
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"runtime/debug"
	"time"

	"github.com/gin-gonic/gin"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
	"github.com/reqlock/reqlock/examples/chatserver/page"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/replay"
)

// logRequest logs one line for each request.
func logRequest(c *gin.Context) {
	start := time.Now()
	var reason middleware.Reason
	c.Request = c.Request.WithContext(context.WithValue(c.Request.Context(), reasonKey{}, &reason))

	defer func() {
		r := c.Request
		switch r.URL.Path {
		case "/healthz", "/metrics", "/v1/usage", page.StatusPath:
			return // Polling would flood the log.
		}

		attrs := []any{"method", r.Method, "path", fmt.Sprintf("%.256s", r.URL.Path), "status", c.Writer.Status(), "took", time.Since(start).Round(time.Millisecond)}
		if role := c.Writer.Header().Get(middleware.RoleHeader); role != "" {
			attrs = append(attrs, "role", role)
		}
		if c.Writer.Header().Get(replay.ReplayedHeader) != "" {
			attrs = append(attrs, "role", "replayed")
		}
		if reason != "" {
			attrs = append(attrs, "reason", reason)
		}
		slog.Info("request", attrs...)
	}()
	c.Next()
}

type reasonKey struct{}

// logReason adds the reason for a rejection to the request's log line.
func logReason(r *http.Request, why middleware.Reason) {
	if reason, ok := r.Context().Value(reasonKey{}).(*middleware.Reason); ok {
		*reason = why
	}
}

// unescapeParams decodes the path parameters. gin's own decoding turns "+" into a space.
func unescapeParams(c *gin.Context) {
	for i, p := range c.Params {
		if value, err := url.PathUnescape(p.Value); err == nil {
			c.Params[i].Value = value
		}
	}
}

// browserAbortDelay extends the guard's pause before the abort of a stream, because a
// background tab can be throttled. The delay ends early when the client disconnects, as the
// page does after an error event.
const browserAbortDelay = 5 * time.Second

// recoverPanic turns a panic into a 500. Unlike gin's Recovery, it aborts a
// response that has begun, and it passes http.ErrAbortHandler on to net/http.
func recoverPanic(c *gin.Context) {
	browser := c.GetHeader("Origin") != "" || c.GetHeader("Sec-Fetch-Site") != ""
	defer func() {
		p := recover()
		if p == nil {
			return
		}

		if p != http.ErrAbortHandler {
			slog.Error("panic", "value", p, "stack", string(debug.Stack()))
			if !c.Writer.Written() {
				c.Abort()
				chatapi.WriteError(c.Writer, &chatapi.Error{Status: http.StatusInternalServerError, Message: "Internal server error.", Code: "internal_error"})
				return
			}
		}

		if browser && chatapi.IsStream(c.Writer.Header()) { // The lock is already released.
			select {
			case <-time.After(browserAbortDelay):
			case <-c.Request.Context().Done():
			}
		}
		panic(http.ErrAbortHandler)
	}()
	c.Next()
}
