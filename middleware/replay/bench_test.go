package replay_test

import (
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"runtime/metrics"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/replay"
)

var sizes = []int{1 << 10, 64 << 10, 1 << 20}

// BenchmarkReplay measures a replayed HTTP request, compared with a handler that only reads the
// same number of bytes from Redis or a map and writes them.
func BenchmarkReplay(b *testing.B) {
	server := redistest.Start(b)
	client := server.Client()
	locks, err := redislock.New(client)
	if err != nil {
		b.Fatal(err)
	}
	defer func() { _ = locks.Close() }()

	for _, size := range sizes {
		body := make([]byte, size)
		_, _ = rand.Read(body)

		b.Run(fmt.Sprintf("redis/%dKiB/bare", size>>10), func(b *testing.B) {
			if err := client.Set(b.Context(), "bare", body, time.Hour).Err(); err != nil {
				b.Fatal(err)
			}
			request(b, bare(client), sameKey(size))
		})
		b.Run(fmt.Sprintf("redis/%dKiB/replay", size>>10), func(b *testing.B) {
			request(b, guarded(locks, replay.New(locks, time.Hour), body), sameKey(size))
		})

		b.Run(fmt.Sprintf("memory/%dKiB/bare", size>>10), func(b *testing.B) { request(b, mapped(body, sameKey(size)), sameKey(size)) })
		b.Run(fmt.Sprintf("memory/%dKiB/replay", size>>10), func(b *testing.B) {
			request(b, guarded(memlock.New(), replay.New(nil, time.Hour), body), sameKey(size))
		})
	}
}

// BenchmarkFirst measures a first request with an Idempotency-Key, compared with a request that
// only takes the lock.
func BenchmarkFirst(b *testing.B) {
	server := redistest.Start(b)
	locks := sitetest.OpenLocks(b, server)
	body := make([]byte, 1<<10)
	for name, opts := range map[string][]middleware.Option{"lock": nil, "replay": {middleware.WithReplay(replay.New(locks, time.Minute))}} {
		b.Run(name, func(b *testing.B) {
			request(b, httplock.New(locks, keyfuncs.Header("X-User"), opts...)(answering(body)), rand.Text)
		})
	}
}

// BenchmarkRelay measures a first request whose handler relays 200 bytes with io.Copy.
func BenchmarkRelay(b *testing.B) {
	text := strings.Repeat("x", 200)
	relay := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		upstream := struct{ io.Reader }{strings.NewReader(text)} // like a response body, it has no WriteTo
		_, _ = io.Copy(w, upstream)
	})

	for name, feature := range map[string]middleware.Option{
		"replay": middleware.WithReplay(replay.New(nil, time.Second)),
		"join":   middleware.WithJoin(join.New(nil)),
	} {
		b.Run(name, func(b *testing.B) {
			request(b, httplock.New(memlock.New(), keyfuncs.Header("X-User"), feature)(relay), rand.Text)
		})
	}
}

// BenchmarkStreamsEndTogether measures the peak heap while 100 streams of 3,000 tokens are recorded.
func BenchmarkStreamsEndTogether(b *testing.B) {
	const streams, tokens = 100, 3000
	const event = `data: {"id":"chatcmpl-%s","object":"chat.completion.chunk","created":1760000000,"model":"gpt-4o-2024-08-06",` +
		`"system_fingerprint":"fp_0123456789","choices":[{"index":0,"delta":{"content":" %d"},"finish_reason":null}]}` + "\n\n"
	const end = `data: {"choices":[{"index":0,"delta":{},"finish_reason":"stop"}]}` + "\n\ndata: [DONE]\n\n"

	var writing sync.WaitGroup
	locks := sitetest.OpenLocks(b, redistest.Start(b))
	guard := httplock.New(locks, keyfuncs.Header("Idempotency-Key"), middleware.WithReplay(replay.New(locks, time.Minute)))
	srv := httptest.NewServer(guard(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		id := rand.Text()
		for i := range tokens {
			fmt.Fprintf(w, event, id, i*7919%10007)
		}

		writing.Done()
		writing.Wait()
		fmt.Fprint(w, end)
	})))
	defer srv.Close()

	stream := func() {
		r, _ := http.NewRequest(http.MethodPost, srv.URL, nil) // the URL is valid
		r.Header.Set("Idempotency-Key", rand.Text())
		resp, err := srv.Client().Do(r)
		if err != nil {
			b.Error(err)
			writing.Done()
			return
		}
		defer resp.Body.Close()

		if resp.StatusCode != http.StatusOK {
			b.Error(resp.Status)
			writing.Done()
		}
		_, _ = io.Copy(io.Discard, resp.Body)
	}

	peakHeap := watchHeap()
	for b.Loop() {
		writing.Add(streams)
		var clients sync.WaitGroup
		for range streams {
			clients.Go(stream)
		}
		clients.Wait()
	}
	b.ReportMetric(float64(peakHeap())/(1<<20), "peak-heap-MiB")
}

// watchHeap samples the size of the heap until stop is called. stop returns the largest sample in bytes.
func watchHeap() (stop func() uint64) {
	result := make(chan uint64)
	go func() {
		sample := []metrics.Sample{{Name: "/memory/classes/heap/objects:bytes"}}
		var peak uint64
		for {
			metrics.Read(sample)
			peak = max(peak, sample[0].Value.Uint64())
			select {
			case result <- peak:
				return
			case <-time.After(time.Millisecond):
			}
		}
	}()
	return func() uint64 { return <-result }
}

// sameKey returns a function that always returns the same Idempotency-Key.
func sameKey(size int) func() string { return func() string { return fmt.Sprint("k", size) } }

func answering(body []byte) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/octet-stream")
		_, _ = w.Write(body)
	})
}

func guarded(l lock.Locker, rec middleware.Recorder, body []byte) http.Handler {
	return httplock.New(l, keyfuncs.Header("X-User"), middleware.WithReplay(rec))(answering(body))
}

// bare returns a handler that reads a value from Redis and writes it.
func bare(client *redis.Client) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		body, err := client.Get(r.Context(), "bare").Bytes()
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		w.Header().Set("Content-Type", "application/octet-stream")
		_, _ = w.Write(body)
	})
}

// mapped looks up an Idempotency-Key in a map.
func mapped(body []byte, key func() string) http.Handler {
	var mu sync.RWMutex
	responses := map[string][]byte{"u " + key(): body}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		mu.RLock()
		body, ok := responses[r.Header.Get("X-User")+" "+r.Header.Get("Idempotency-Key")]
		mu.RUnlock()

		if !ok {
			http.NotFound(w, r)
			return
		}
		w.Header().Set("Content-Type", "application/octet-stream")
		_, _ = w.Write(body)
	})
}

// request sends requests with Idempotency-Keys, one after the other.
func request(b *testing.B, h http.Handler, key func() string) {
	srv := httptest.NewServer(h)
	defer srv.Close()

	send := func() {
		r, err := http.NewRequest(http.MethodPost, srv.URL, strings.NewReader(`{"prompt":"hello"}`))
		if err != nil {
			b.Fatal(err)
		}
		r.Header.Set("X-User", "u")
		r.Header.Set("Idempotency-Key", key())

		resp, err := srv.Client().Do(r)
		if err != nil {
			b.Fatal(err)
		}
		if _, err := io.Copy(io.Discard, resp.Body); err != nil || resp.StatusCode != http.StatusOK {
			b.Fatal(resp.StatusCode, err)
		}
		_ = resp.Body.Close()
	}

	send()
	b.ReportAllocs()
	for b.Loop() {
		send()
	}
}
