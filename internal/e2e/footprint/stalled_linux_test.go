package main

import (
	"bufio"
	"bytes"
	"fmt"
	"net"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// BenchmarkStalledClients fails if a pod would exceed a memory cap of 1 GiB, or if it rejects
// small requests while other clients stall.
func BenchmarkStalledClients(b *testing.B) {
	b.Setenv("GOMEMLIMIT", "900MiB") // applies to the pods
	scenario := func(name string, stall func(*pod)) {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				p := startPod(b)
				stall(p)
				for i := range 20 {
					require.NoError(b, p.chat(fmt.Sprint("all/small-", i), 10, 10*time.Millisecond))
				}
				require.Less(b, p.peakMiB(), 1024.0)
				b.ReportMetric(p.peakMiB(), "peak-RSS-MiB")
			}
		})
	}

	scenario("uploads-200x15MB", func(p *pod) { p.stallUploads(200, 15e6) })
	scenario("uploads-2000x700KB", func(p *pod) { p.stallUploads(2000, 700e3) })
	scenario("retries-1000", func(p *pod) {
		require.NoError(p.b, p.chat("all/long", 100_000, 0))
		p.stallReaders(1000, func() *http.Request { return p.request("all/long", 100_000, 0) })
	})

	scenario("resumes-1000", func(p *pod) {
		require.NoError(p.b, p.chat("all/long", 100_000, 0))
		r, err := http.NewRequest(http.MethodGet, "http://"+p.addr+"/all/long", nil)
		require.NoError(p.b, err)
		r.Header.Set("Last-Event-ID", p.firstEventID(p.request("all/long", 100_000, 0)))
		p.stallReaders(1000, func() *http.Request { return r })
	})

	scenario("followers-1000", func(p *pod) {
		const pause = 40 * time.Microsecond // lets the followers arrive before the answer ends
		leader := make(chan error, 1)
		go func() { leader <- p.chat("all/long", 100_000, pause) }()
		p.stallReaders(1000, func() *http.Request { return p.request("all/long", 100_000, pause) })
		require.NoError(p.b, <-leader)
	})
}

func (p *pod) firstEventID(r *http.Request) string {
	resp, err := http.DefaultClient.Do(r)
	require.NoError(p.b, err)
	defer resp.Body.Close()
	for lines := bufio.NewScanner(resp.Body); lines.Scan(); {
		if id, ok := bytes.CutPrefix(lines.Bytes(), []byte("id: ")); ok {
			return string(id)
		}
	}
	p.b.Fatal("the answer has no event ID")
	return ""
}

func (p *pod) dial() net.Conn {
	conn, err := net.Dial("tcp", p.addr)
	require.NoError(p.b, err)
	p.b.Cleanup(func() { conn.Close() })
	require.NoError(p.b, conn.SetDeadline(time.Now().Add(time.Minute)))
	return conn
}

// stallUploads sends n bodies without their last byte.
func (p *pod) stallUploads(n, size int) {
	body := bytes.Repeat([]byte(" "), size-1)
	var clients sync.WaitGroup
	for i := range n {
		conn := p.dial()
		clients.Go(func() {
			fmt.Fprintf(conn, "POST /all/%d HTTP/1.1\r\nHost: pod\r\nIdempotency-Key: first\r\nContent-Length: %d\r\n\r\n", i, size)
			_, _ = conn.Write(body) // fails if the pod rejects the request
		})
	}
	clients.Wait()
}

// stallReaders sends n requests, and reads only the headers of their responses.
func (p *pod) stallReaders(n int, request func() *http.Request) {
	conns := make([]net.Conn, n)
	for i := range conns {
		conns[i] = p.dial()
		require.NoError(p.b, request().Write(conns[i]))
		time.Sleep(time.Millisecond)
	}

	served := 0
	for _, conn := range conns {
		resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
		require.NoError(p.b, err)
		require.Contains(p.b, []int{http.StatusOK, http.StatusTooManyRequests, http.StatusServiceUnavailable}, resp.StatusCode)
		if resp.StatusCode == http.StatusOK {
			served++
		}
	}
	require.NotZero(p.b, served)
	p.b.ReportMetric(float64(served), "readers")
}
