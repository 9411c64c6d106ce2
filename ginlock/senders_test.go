package ginlock_test

import (
	"fmt"
	"net"
	"sync/atomic"
	"testing"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/preset"
)

// This file runs the middleware of Example_ignoreDisconnect.

func TestChatRunsForSendersThatDisconnectImmediately(t *testing.T) {
	const senders = 20
	config := preset.ChatConfig{User: keyfuncs.Const("ann"), Session: keyfuncs.PathValue("chat")}
	guard, err := preset.Chat(sitetest.OpenLocks(t, redistest.Start(t)), config, middleware.WithBufferedBody())
	require.NoError(t, err)

	var answers atomic.Int32
	answer := func(c *gin.Context) {
		c.SSEvent("message", "hello")
		c.Writer.Flush()
		if c.Request.Context().Err() == nil {
			answers.Add(1)
		}
	}
	ended := make(chan struct{}, senders)
	reportEnd := func(c *gin.Context) {
		defer func() { ended <- struct{}{} }()
		c.Next()
	}
	router := gin.New()
	router.POST("/chats/:chat", reportEnd, ignoreDisconnect, ginlock.Wrap(guard), answer)
	server := sitetest.Serve(t, router, false)

	for chat := range senders {
		conn, err := net.Dial("tcp", server.Listener.Addr().String())
		require.NoError(t, err)
		_, err = fmt.Fprintf(conn, "POST /chats/%d HTTP/1.1\r\nHost: chat\r\nContent-Length: 2\r\n\r\n{}", chat)
		require.NoError(t, err)
		require.NoError(t, conn.Close())
		<-ended
	}
	assert.EqualValues(t, senders, answers.Load())
}
