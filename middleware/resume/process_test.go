package resume_test

import (
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/resume"
)

// If redisEnv is set, the test binary runs as a pod.
const redisEnv, ttlEnv, joinEnv = "RESUME_TEST_REDIS", "RESUME_TEST_TTL", "RESUME_TEST_JOIN"

// startProcess starts a pod in its own process, with the handler model.
func startProcess(t testing.TB, redisAddr string, ttl time.Duration, withJoin bool) (p *proctest.Process, url string) {
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), redisEnv+"="+redisAddr, ttlEnv+"="+ttl.String(), joinEnv+"="+strconv.FormatBool(withJoin))
	p = proctest.Start(t, cmd)
	return p, strings.TrimSpace(p.WaitFor("http://"))
}

func serveProcess(redisAddr string) error {
	ttl, err := time.ParseDuration(os.Getenv(ttlEnv))
	if err != nil {
		return err
	}
	locks, err := redislock.New(redis.NewClient(&redis.Options{Addr: redisAddr}))
	if err != nil {
		return err
	}

	opts := []middleware.Option{middleware.WithTTL(ttl), middleware.WithResume(resume.New(locks), user)}
	if os.Getenv(joinEnv) == "true" {
		opts = append(opts, middleware.WithJoin(join.New(locks)))
	}
	g, err := middleware.NewGuard(locks, key, opts...)
	if err != nil {
		return err
	}

	mux := http.NewServeMux()
	mux.Handle("POST /", httplock.Wrap(g)(http.HandlerFunc(model)))
	mux.HandleFunc("GET /", g.Resume)
	mux.HandleFunc("GET /rss", peakRSS)

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	fmt.Printf("http://%s\n", listener.Addr())
	return http.Serve(listener, mux)
}

// token returns the data of event i, which is about as long as a chunk of OpenAI's API.
func token(i int) string { return fmt.Sprintf("%0250d", i) }

// model streams 20 events per second. The header Tokens is the number of events.
func model(w http.ResponseWriter, r *http.Request) {
	n, _ := strconv.Atoi(r.Header.Get("Tokens"))
	w.Header().Set("Content-Type", "text/event-stream")
	for i := 0; i < n && r.Context().Err() == nil; i++ {
		fmt.Fprintf(w, "data: %s\n\n", token(i))
		w.(http.Flusher).Flush()
		time.Sleep(50 * time.Millisecond)
	}
}

// peakRSS responds with the highest resident memory of the process, in bytes.
func peakRSS(w http.ResponseWriter, _ *http.Request) {
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		panic(err)
	}
	if runtime.GOOS != "darwin" {
		usage.Maxrss *= 1024
	}
	fmt.Fprint(w, usage.Maxrss)
}
