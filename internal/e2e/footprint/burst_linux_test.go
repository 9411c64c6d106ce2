package main

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// BenchmarkJSONBurst fails if preset.DoubleClick takes a pod to 400 MiB during a burst of 1,000 bodies
// of 200 KB. The pod has the settings for a container of 512 MiB, so it rejects about half of them.
func BenchmarkJSONBurst(b *testing.B) {
	b.Setenv("GOMEMLIMIT", "460MiB") // applies to the pods
	for shape, value := range map[string]string{
		"items":   "[" + strings.Repeat(`{"sku":"a-12345","n":1},`, 8_000) + "{}]",
		"members": "{" + strings.Repeat(`"":0,`, 33_000) + `"":0}`,
		"nesting": strings.Repeat(`{"a":`, 9_990) + "0" + strings.Repeat("}", 9_990),
	} {
		b.Run(shape, func(b *testing.B) {
			body := fmt.Sprintf(`{"value":%s,"note":"%s"}`, value, strings.Repeat("x", 200_000-len(value)))
			for b.Loop() {
				p := startPod(b)
				p.clickTogether(1000, body)
				b.ReportMetric(p.peakMiB(), "peak-RSS-MiB")
				require.Less(b, p.peakMiB(), 400.0)
			}
		})
	}
}

// clickTogether sends body for n users, and ends all uploads at the same time.
func (p *pod) clickTogether(n int, body string) {
	const head = "POST /click/%d?hold=1s HTTP/1.1\r\nHost: pod\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n"
	last := len(body) - 1

	conns := make([]net.Conn, n)
	for i := range conns {
		conns[i] = p.dial()
		_, err := fmt.Fprintf(conns[i], head+"%s", i, len(body), body[:last])
		require.NoError(p.b, err)
	}
	for _, conn := range conns {
		_, err := io.WriteString(conn, body[last:])
		require.NoError(p.b, err)
	}

	served := 0
	for _, conn := range conns {
		resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
		require.NoError(p.b, err)
		require.Contains(p.b, []int{http.StatusOK, http.StatusServiceUnavailable}, resp.StatusCode)
		if resp.StatusCode == http.StatusOK {
			served++
		}
	}
	require.NotZero(p.b, served)
	p.b.ReportMetric(float64(served), "served")
}
