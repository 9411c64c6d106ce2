package resume_test

import (
	"crypto/rand"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
)

// BenchmarkResumedStreams starts concurrent streams of 15 seconds on three processes. Each client
// disconnects after its first event. When all streams are running, each client resumes on
// another process and checks every event.
func BenchmarkResumedStreams(b *testing.B) {
	b.Run("100", func(b *testing.B) { benchmarkResumedStreams(b, 100, false) })
	b.Run("1000", func(b *testing.B) { require.Less(b, benchmarkResumedStreams(b, 1000, false), 128.0) })
	// Join also keeps each running response in memory, so this result depends on their size.
	b.Run("1000 with join", func(b *testing.B) { benchmarkResumedStreams(b, 1000, true) })
}

// benchmarkResumedStreams returns the highest memory use of a process, in MB.
func benchmarkResumedStreams(b *testing.B, streams int, withJoin bool) (peak float64) {
	server := redistest.Start(b)
	var pods [3]string
	for i := range pods {
		_, pods[i] = startProcess(b, server.Addr(), lock.DefaultTTL, withJoin)
	}

	var want []string
	for i := range 300 {
		want = append(want, token(i))
	}

	connections := func() int {
		list, err := server.Client().ClientList(b.Context()).Result()
		require.NoError(b, err)
		return strings.Count(list, "\n")
	}

	var before, during int
	for b.Loop() {
		readers := make([]resumingClient, streams)
		var clients errgroup.Group
		for i := range readers {
			readers[i] = resumingClient{chat: rand.Text(), want: want}
			clients.Go(func() error { return readers[i].connect(b.Context(), pods[i%3], 1, unlimited) })
		}
		require.NoError(b, clients.Wait())

		before = connections()
		for i := range readers {
			clients.Go(func() error { return readers[i].connect(b.Context(), pods[(i+1)%3], unlimited, unlimited) })
		}
		time.Sleep(5 * time.Second)
		during = connections()
		require.Len(b, server.Keys("*:running"), streams, "the streams must be concurrent")
		require.NoError(b, clients.Wait())
	}

	for _, url := range pods {
		peak = max(peak, megabytes(b, url))
	}
	b.ReportMetric(peak, "peak-MB/pod")
	b.ReportMetric(float64(before)/3, "conns/pod-without-readers")
	b.ReportMetric(float64(during)/3, "conns/pod-with-readers")
	return peak
}

func megabytes(b *testing.B, url string) float64 {
	resp, err := http.Get(url + "/rss")
	require.NoError(b, err)
	defer resp.Body.Close()
	var bytes float64
	_, err = fmt.Fscan(resp.Body, &bytes)
	require.NoError(b, err)
	return bytes / 1e6
}
