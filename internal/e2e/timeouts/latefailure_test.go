package main

import (
	"context"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	zerohandler "github.com/zeromicro/go-zero/rest/handler"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// A statusWriter notes the status, as middleware for logs or transactions does.
type statusWriter struct {
	http.ResponseWriter
	status int
}

func (w *statusWriter) WriteHeader(status int) {
	w.status = status
	w.ResponseWriter.WriteHeader(status)
}

func TestMiddlewareBehindGoZeroSeesAFailureAfterADisconnect(t *testing.T) {
	for _, http2 := range []bool{false, true} {
		t.Run(fmt.Sprintf("HTTP2=%t", http2), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				pay := httplock.New(memlock.New(), keyfuncs.Path)(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
					time.Sleep(time.Second)
					http.Error(w, "failed", http.StatusInternalServerError)
				}))
				logged := make(chan int, 1)
				logStatus := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					noted := &statusWriter{ResponseWriter: w, status: http.StatusOK}
					pay.ServeHTTP(noted, r)
					logged <- noted.status
				})
				srv := sitetest.Serve(t, zerohandler.TimeoutHandler(time.Minute)(logStatus), http2)

				client, disconnect := context.WithTimeout(t.Context(), time.Second/2)
				defer disconnect()
				require.Error(t, sitetest.Post(srv.Client(), srv.URL, sitetest.Context(client)).Err)

				assert.Equal(t, http.StatusInternalServerError, <-logged)
			})
		})
	}
}
