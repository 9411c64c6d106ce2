package recipes_test

import (
	"fmt"
	"net/http"

	"github.com/gin-gonic/gin"
)

// This file holds the middleware that readers of docs/guides/existing-chat.md copy.

// always200 ignores the status, because EventSource hides a response unless its status is 200.
type always200 struct{ gin.ResponseWriter }

func (always200) WriteHeader(int) {}

// eventSource is the middleware for a route that an EventSource reads. Put it before the guard.
// It ends a reconnect with 204, because the handler would call the model again. If a connection
// breaks before its first event, the browser has no ID, and its reconnect is an ordinary retry.
func eventSource(c *gin.Context) {
	if c.GetHeader("Last-Event-ID") != "" { // A browser sends it when it reconnects after an event with an ID.
		c.AbortWithStatus(http.StatusNoContent)
		return
	}

	c.Writer = always200{c.Writer}
	defer fmt.Fprint(c.Writer, "\nid: 1\n\n") // gives an ID to a response without events, as after a panic
	c.Next()
}
