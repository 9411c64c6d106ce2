package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/gin-gonic/gin"
)

// httpLoad is the Load of a worker that runs a server.
const httpLoad = "http"

// serveHTTP serves one guarded route. It returns only after an error.
func (w *worker) serveHTTP() error {
	guard, err := guards[w.Peer](w.setup())
	if err != nil {
		return err
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	gin.SetMode(gin.ReleaseMode)
	router := gin.New()
	router.POST("/", guard, func(c *gin.Context) { c.String(http.StatusOK, "ok") })
	w.notify("ready")
	_ = w.out.Encode(message{"report", report{Addr: listener.Addr().String()}})
	return http.Serve(listener, router)
}

// overHTTP measures requests per second and their p99 for each number of connections.
// latency is added to every round trip to Redis.
func overHTTP(latency time.Duration) measurement {
	return func(ctx context.Context, b *bench, p peer) (s sample, err error) {
		t := b.task(p, httpLoad)
		if latency > 0 {
			proxy, err := startDelayProxy(t.Redis, latency)
			if err != nil {
				return s, err
			}
			defer proxy.Close()
			t.Redis = proxy.Addr().String()
		}
		err = b.run(ctx, []task{t}, func(ctx context.Context, workers *workerGroup) error {
			reports, err := workers.reports(ctx)
			if err != nil {
				return err
			}
			for _, n := range b.scale.connections {
				level, err := loadServer(reports[0].Addr, fmt.Sprint(t.Name, ":", n), n, b.scale.http)
				if err != nil {
					return err
				}
				s.add(level)
				s.figures = append(s.figures, level.figures...)
			}
			return nil
		})
		return s, err
	}
}

// loadServer warms up n connections, each with its own user, and then measures for d.
func loadServer(addr, name string, n int, d time.Duration) (sample, error) {
	clients := make([]*httpClient, n)
	for i := range clients {
		conn, err := net.Dial("tcp", addr)
		if err != nil {
			return sample{}, err
		}
		defer conn.Close()
		clients[i] = &httpClient{conn: conn, responses: bufio.NewReader(conn), user: fmt.Sprint(name, ":", i)}
	}
	sendRequests(clients, d/8)
	return sendRequests(clients, d), nil
}

// sendRequests keeps all clients busy for d. A client stops at its first failure.
func sendRequests(clients []*httpClient, d time.Duration) (s sample) {
	var (
		running sync.WaitGroup
		mu      sync.Mutex
		times   []float64
	)
	start := time.Now()
	for _, c := range clients {
		running.Go(func() {
			own, err := c.postUntil(start.Add(d))
			mu.Lock()
			defer mu.Unlock()
			times = append(times, own...)
			if err != nil {
				s.add(sample{failures: 1, failure: err.Error()})
			}
		})
	}
	running.Wait()
	s.figures = []float64{float64(len(times)) / time.Since(start).Seconds(), quantile(times, 0.99)}
	return s
}

// An httpClient uses one connection directly, because an http.Client would take too much
// of the CPU that it shares with the server.
type httpClient struct {
	conn      net.Conn
	responses *bufio.Reader
	user      string
	sent      int
}

// postUntil sends at least one request, and returns the duration of each in ms.
func (c *httpClient) postUntil(end time.Time) (times []float64, err error) {
	for start := time.Now(); len(times) == 0 || start.Before(end); start = time.Now() {
		if err := c.post(); err != nil {
			return times, err
		}
		times = append(times, milliseconds(int64(time.Since(start))))
	}
	return times, nil
}

func (c *httpClient) post() error {
	const request = "POST / HTTP/1.1\r\nHost: bench\r\n" + userHeader + ": %s\r\nIdempotency-Key: %d\r\nContent-Length: 2\r\n\r\n{}"
	c.sent++
	if _, err := fmt.Fprintf(c.conn, request, c.user, c.sent); err != nil {
		return err
	}
	resp, err := http.ReadResponse(c.responses, nil)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("status %s", resp.Status)
	}
	_, err = io.Copy(io.Discard, resp.Body)
	return err
}
