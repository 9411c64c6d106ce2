//go:build full

package docstest_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// These variables make the test binary the pod that gets SIGTERM.
const podAddrEnv, podRedisEnv = "REQLOCK_TEST_POD_ADDR", "REQLOCK_TEST_POD_REDIS"

// payUnlessPaid calls afterCharge between its charge and its save.
func payUnlessPaid(locks lock.Locker, rdb *redis.Client, afterCharge func()) http.Handler {
	guard := httplock.New(locks, keyfuncs.Path, middleware.WithWait(testkit.LongTimeout))
	return guard(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if rdb.Exists(r.Context(), "paid").Val() == 1 {
			return
		}
		rdb.Incr(r.Context(), "charges")
		afterCharge()
		rdb.Set(r.Context(), "paid", 1, 0)
	}))
}

func unencryptedHTTP2() *http.Protocols {
	protocols := new(http.Protocols)
	protocols.SetUnencryptedHTTP2(true)
	return protocols
}

// A slowProvider replies a moment after the Locker's Close has begun.
type slowProvider struct {
	locks   *redsynclock.Locker
	replied chan struct{}
}

func (p slowProvider) Close() error {
	time.AfterFunc(200*time.Millisecond, func() { close(p.replied) })
	return p.locks.Close()
}

func runHTTP2Pod(t *testing.T, addr, redisAddr string) {
	rdb := redis.NewClient(&redis.Options{Addr: redisAddr})
	locks, err := redsynclock.New(rdb)
	require.NoError(t, err)
	provider := slowProvider{locks, make(chan struct{})}
	pay := payUnlessPaid(locks, rdb, func() {
		fmt.Println("charged")
		<-provider.replied
	})

	srv := &http.Server{Addr: addr, Handler: pay, Protocols: unencryptedHTTP2()}
	srv.BaseContext = func(net.Listener) context.Context {
		fmt.Println("listening")
		return context.Background()
	}
	require.NoError(t, serveUntilSignal(srv, new(sync.WaitGroup), provider, rdb))
}

func TestShutdownOverHTTP2FinishesThePaymentOfAClientThatHasLeft(t *testing.T) {
	if addr := os.Getenv(podAddrEnv); addr != "" {
		runHTTP2Pod(t, addr, os.Getenv(podRedisEnv))
		return
	}

	server := redistest.Start(t)
	addr := redistest.FreeAddr(t)
	binary, err := os.Executable()
	require.NoError(t, err)
	cmd := exec.Command(binary, "-test.run=^"+t.Name()+"$")
	cmd.Env = append(os.Environ(), podAddrEnv+"="+addr, podRedisEnv+"="+server.Addr())
	pod := proctest.Start(t, cmd)
	pod.WaitFor("listening")

	client := &http.Client{Transport: &http.Transport{Protocols: unencryptedHTTP2()}}
	ctx, disconnect := context.WithCancel(t.Context())
	var click sync.WaitGroup
	click.Go(func() { assert.Error(t, sitetest.Post(client, "http://"+addr+"/pay", sitetest.Context(ctx)).Err) })
	pod.WaitFor("charged")
	disconnect()
	click.Wait()
	pod.Terminate()

	rdb := redis.NewClient(&redis.Options{Addr: server.Addr()})
	defer rdb.Close()
	locks, err := redsynclock.New(rdb)
	require.NoError(t, err)
	defer locks.Close()
	other := sitetest.Serve(t, payUnlessPaid(locks, rdb, func() {}), false)
	retry := sitetest.Post(other.Client(), other.URL+"/pay")
	require.NoError(t, retry.Err)
	assert.Equal(t, http.StatusOK, retry.StatusCode)
	assert.Equal(t, "1", rdb.Get(t.Context(), "charges").Val())
	assert.Zero(t, pod.ExitCode(), pod.Output())
}
