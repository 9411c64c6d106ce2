package main

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	zerohandler "github.com/zeromicro/go-zero/rest/handler"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestPlainGuardChargesOnceOnADoubleClick(t *testing.T) {
	for name, addTimeout := range map[string]func(http.Handler) http.Handler{
		"TimeoutHandler": func(h http.Handler) http.Handler { return http.TimeoutHandler(h, time.Minute, "") },
		"go-zero":        zerohandler.TimeoutHandler(time.Minute),
	} {
		for _, http2 := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/HTTP2=%t", name, http2), func(t *testing.T) {
				bubble.Test(t, func(t *testing.T) {
					s := &shop{charge: func(ctx context.Context) error {
						base.Sleep(ctx, time.Second)
						return ctx.Err()
					}}
					pay := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
						if err := s.chargeIfUnpaid(r.Context(), 42); err == nil {
							fmt.Fprint(w, "paid")
						}
					})
					srv := sitetest.Serve(t, addTimeout(httplock.New(memlock.New(), keyfuncs.Path)(pay)), http2)

					first, drop := context.WithTimeout(t.Context(), time.Second/2)
					defer drop()
					require.Error(t, sitetest.Post(srv.Client(), srv.URL, sitetest.Context(first)).Err)

					assert.Equal(t, "paid", sitetest.Post(srv.Client(), srv.URL).Text)
					assert.EqualValues(t, 1, s.calls.Load())
				})
			})
		}
	}
}

// buildQuickStart compiles the README's program with gin-contrib/timeout, and with a charge that honours its context.
func buildQuickStart(t *testing.T, addr string) string {
	printed, err := os.ReadFile("../../../examples/quickstart/main.go")
	require.NoError(t, err)

	source := string(printed)
	for old, changed := range map[string]string{
		"localhost:6379":             redistest.Start(t).Addr(),
		"localhost:8080":             addr,
		`"github.com/gin-gonic/gin"`: `"github.com/gin-gonic/gin"; "github.com/gin-contrib/timeout"`,
		"router.Use(ginlock.New(":    "router.Use(timeout.New(timeout.WithTimeout(time.Minute)), ginlock.New(",
		"time.Sleep(3 * time.Second)": `log.Print("charging")
			select {
			case <-time.After(time.Second / 2):
			case <-c.Request.Context().Done():
				return
			}`,
	} {
		require.Contains(t, source, old)
		source = strings.Replace(source, old, changed, 1)
	}

	file := filepath.Join(t.TempDir(), "main.go")
	require.NoError(t, os.WriteFile(file, []byte(source), 0o600))
	return proctest.Build(t, file)
}

func TestQuickStartChargesOnceBehindGinContribTimeout(t *testing.T) {
	addr := redistest.FreeAddr(t)
	pod := proctest.Start(t, exec.Command(buildQuickStart(t, addr)))
	awaitListener(t, addr)
	url := "http://" + addr + "/orders/42/pay"

	first, drop := context.WithCancel(t.Context())
	go sitetest.Post(http.DefaultClient, url, sitetest.Context(first))
	pod.WaitFor("charging")
	drop()

	assert.Equal(t, "42 is already paid\n", sitetest.Post(http.DefaultClient, url).Text)
	assert.Equal(t, 1, strings.Count(pod.Output(), "charging"))
}
