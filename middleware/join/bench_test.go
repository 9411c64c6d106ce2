package join_test

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"golang.org/x/sync/singleflight"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/memlock"
)

type wrapper = func(http.Handler) http.Handler

// implementations are the ways to share a response that the benchmarks compare.
var implementations = []struct {
	name string
	new  func() wrapper
}{
	{"join", func() wrapper { return joinGuard() }},
	{"singleflight", func() wrapper { return singleflightGuard(byUser) }},
}

// A request sends one request and returns the role header when the response has ended. If wrote is
// not nil, it is called with the size of each received part.
type request func(wrote func(n int)) (role string)

// transports are the ways in which a request reaches a handler.
var transports = []struct {
	name string
	open func(testing.TB, http.Handler) request
}{
	{"calls", direct},
	{"http", loopback},
}

func direct(_ testing.TB, h http.Handler) request {
	return func(wrote func(int)) string {
		w := &discardWriter{header: make(http.Header), wrote: wrote}
		h.ServeHTTP(w, equalRequest("/"))
		return w.header.Get(middleware.RoleHeader)
	}
}

func loopback(t testing.TB, h http.Handler) request {
	server := httptest.NewServer(h)
	t.Cleanup(server.Close)
	transport := &http.Transport{MaxIdleConnsPerHost: 1000}
	t.Cleanup(transport.CloseIdleConnections)
	buffers := sync.Pool{New: func() any { return new([64 << 10]byte) }}

	return func(wrote func(int)) string {
		r := equalRequest(server.URL)
		r.RequestURI = "" // must be empty in a client request
		resp, err := transport.RoundTrip(r)
		if err != nil {
			t.Error(err)
			return ""
		}
		defer resp.Body.Close()

		p := buffers.Get().(*[64 << 10]byte)
		defer buffers.Put(p)
		for {
			n, err := resp.Body.Read(p[:])
			if n > 0 && wrote != nil {
				wrote(n)
			}
			switch err {
			case nil:
			case io.EOF:
				return resp.Header.Get(middleware.RoleHeader)
			default:
				return "aborted"
			}
		}
	}
}

// compare runs f for each transport and implementation. serve wraps a handler in the
// implementation.
func compare(b *testing.B, f func(b *testing.B, serve func(http.HandlerFunc) request)) {
	for _, d := range transports {
		for _, impl := range implementations {
			b.Run(d.name+"/"+impl.name, func(b *testing.B) {
				f(b, func(h http.HandlerFunc) request { return d.open(b, impl.new()(h)) })
			})
		}
	}
}

// BenchmarkRequests measures the throughput of 1,000 clients that send equal requests without a
// pause. The handler takes 5 ms and writes 4 KiB.
func BenchmarkRequests(b *testing.B) {
	const clients = 1000
	body := strings.Repeat("x", 4<<10)
	compare(b, func(b *testing.B, serve func(http.HandlerFunc) request) {
		do := serve(func(w http.ResponseWriter, _ *http.Request) {
			time.Sleep(5 * time.Millisecond)
			_, _ = io.WriteString(w, body)
		})

		var joined atomic.Int64
		b.SetParallelism(clients / runtime.GOMAXPROCS(0))
		b.ReportAllocs()
		b.RunParallel(func(pb *testing.PB) {
			for pb.Next() {
				if do(nil) == "joined" {
					joined.Add(1)
				}
			}
		})

		b.ReportMetric(float64(joined.Load())/b.Elapsed().Seconds(), "joined/s")
		b.ReportMetric(float64(int64(b.N)-joined.Load())/b.Elapsed().Seconds(), "runs/s")
	})
}

// BenchmarkFirstByte measures a follower's time to the first and to the last byte. The handler
// writes 20 tokens, 5 ms apart, and the follower arrives after the first token.
func BenchmarkFirstByte(b *testing.B) {
	compare(b, func(b *testing.B, serve func(http.HandlerFunc) request) {
		var begun chan struct{}
		do := serve(func(w http.ResponseWriter, _ *http.Request) {
			for i := range 20 {
				if i > 0 {
					time.Sleep(5 * time.Millisecond)
				}
				_, _ = io.WriteString(w, "data: token\n\n")
				w.(http.Flusher).Flush()
				if i == 0 {
					close(begun)
				}
			}
		})

		var first, last time.Duration
		for b.Loop() {
			begun = make(chan struct{})
			var leader sync.WaitGroup
			leader.Go(func() { do(nil) })
			<-begun

			arrived, got := time.Now(), false
			if role := do(func(int) {
				if !got {
					got = true
					first += time.Since(arrived)
				}
			}); role != "joined" {
				b.Fatal(role)
			}
			last += time.Since(arrived)
			leader.Wait()
		}

		b.ReportMetric(first.Seconds()*1e3/float64(b.N), "ms-first-byte")
		b.ReportMetric(last.Seconds()*1e3/float64(b.N), "ms-last-byte")
	})
}

// BenchmarkFollowers measures the memory of 1,000 followers of an open stream, after the handler
// has written 100 KiB.
func BenchmarkFollowers(b *testing.B) {
	const followers, bytes = 1000, 100 << 10
	for _, impl := range implementations {
		b.Run(impl.name, func(b *testing.B) {
			measure := streamMemory
			if impl.name == "singleflight" {
				measure = streamMemoryBuffered
			}

			var alone, all memory
			measure(impl.new(), followers, bytes)
			for b.Loop() {
				one, many := measure(impl.new(), 0, bytes), measure(impl.new(), followers, bytes)
				alone.heap, alone.stacks = alone.heap+one.heap, alone.stacks+one.stacks
				all.heap, all.stacks = all.heap+many.heap, all.stacks+many.stacks
			}

			n := float64(b.N)
			b.ReportMetric(float64(all.heap-alone.heap)/n/followers, "heapB/follower")
			b.ReportMetric(float64(all.all()-alone.all())/n/followers, "heap+stackB/follower")
			b.ReportMetric(float64(all.all())/n/1024, "KiB-in-all")
			b.ReportMetric(float64(alone.all())/n/1024, "KiB-alone")
		})
	}
}

// streamMemoryBuffered is like streamMemory, for followers that receive nothing until the handler
// returns. No event shows that these followers are waiting, so the function sleeps.
func streamMemoryBuffered(guard wrapper, followers, bytes int) memory {
	before := inUse()
	var wg sync.WaitGroup
	leads, written, stopped := make(chan struct{}), make(chan struct{}), make(chan struct{})

	handler := guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		close(leads)
		token := make([]byte, 1<<10)
		for range bytes / len(token) {
			_, _ = w.Write(token)
		}
		close(written)
		<-stopped
	}))

	enter := func() {
		r, w := equalRequest("/"), &discardWriter{header: make(http.Header)}
		wg.Go(func() { handler.ServeHTTP(w, r) })
	}

	enter()
	<-leads
	for range followers {
		enter()
	}

	<-written
	time.Sleep(100 * time.Millisecond)
	after := inUse()

	close(stopped)
	wg.Wait()
	return memory{after.heap - before.heap, after.stacks - before.stacks}
}

// BenchmarkLargeResponse sends 50 MiB in writes of 32 KiB to concurrent clients. It compares no
// guard, a guard that serializes the requests, and join. The throughput counts the bytes of every
// client.
func BenchmarkLargeResponse(b *testing.B) {
	const size, clients = 50 << 20, 10
	plain := httplock.New(memlock.New(), byUser, middleware.WithWait(time.Minute))

	for _, c := range []struct {
		name    string
		clients int
		guard   wrapper
		joined  bool
	}{
		{"1/none", 1, func(h http.Handler) http.Handler { return h }, false},
		{"1/guard", 1, plain, false},
		{"1/join", 1, joinGuard(), false},
		{"10/none", clients, func(h http.Handler) http.Handler { return h }, false},
		{"10/guard", clients, plain, false},
		{"10/join", clients, joinGuard(), true},
	} {
		b.Run(c.name, func(b *testing.B) {
			var ready *sync.WaitGroup // clients that have the first byte
			p := make([]byte, 32<<10)
			do := loopback(b, c.guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				_, _ = w.Write(p)
				w.(http.Flusher).Flush()
				if c.joined {
					ready.Wait()
				}

				for range size/len(p) - 1 {
					if _, err := w.Write(p); err != nil {
						return
					}
				}
			})))

			b.SetBytes(size * int64(c.clients))
			aborted := 0
			for b.Loop() {
				ready = new(sync.WaitGroup)
				ready.Add(c.clients)
				var wg sync.WaitGroup
				var short atomic.Int32

				for range c.clients {
					wg.Go(func() {
						got := 0
						do(func(n int) {
							if got == 0 {
								ready.Done()
							}
							got += n
						})
						if got != size {
							short.Add(1)
						}
					})
				}
				wg.Wait()
				aborted += int(short.Load())
			}

			b.ReportMetric(float64(aborted)/float64(b.N), "aborted/op")
		})
	}
}

// BenchmarkTokens sends 1,000 tokens, each flushed, to one client and to its followers.
func BenchmarkTokens(b *testing.B) {
	const tokens = 1000
	for _, d := range transports {
		for _, clients := range []int{1, 10, 100, 1000} {
			b.Run(d.name+"/"+strconv.Itoa(clients), func(b *testing.B) {
				var ready *sync.WaitGroup
				do := d.open(b, joinGuard()(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					for i := range tokens {
						_, _ = io.WriteString(w, "data: {\"delta\":\"a token of some length\"}\n\n")
						w.(http.Flusher).Flush()
						if i == 0 {
							ready.Wait()
						}
					}
				})))

				for b.Loop() {
					ready = new(sync.WaitGroup)
					ready.Add(clients)
					var wg sync.WaitGroup
					for range clients {
						wg.Go(func() {
							got := false
							do(func(int) {
								if !got {
									got = true
									ready.Done()
								}
							})
						})
					}
					wg.Wait()
				}

				b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/tokens/float64(clients), "ns/token-client")
			})
		}
	}
}

// singleflightGuard shares responses like typical middleware against cache stampedes. The handler
// writes into a buffer, and all clients receive the buffer after the handler returns. Request
// equality is the same as in the guard.
func singleflightGuard(key keyfuncs.Func) func(http.Handler) http.Handler {
	return func(next http.Handler) http.Handler {
		var flights singleflight.Group
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			body, err := io.ReadAll(r.Body)
			if err != nil {
				http.Error(w, err.Error(), http.StatusBadRequest)
				return
			}

			who, err := key(r)
			if err != nil {
				http.Error(w, err.Error(), http.StatusBadRequest)
				return
			}
			print, err := middleware.Fingerprint(r, body)
			if err != nil {
				http.Error(w, err.Error(), http.StatusInternalServerError)
				return
			}

			role := "joined"
			v, _, _ := flights.Do(who+" "+r.Method+" "+print, func() (any, error) {
				role = "leader"
				r.Body = io.NopCloser(bytes.NewReader(body))
				b := &buffered{header: make(http.Header), status: http.StatusOK}
				next.ServeHTTP(b, r)
				return b, nil
			})

			b := v.(*buffered)
			maps.Copy(w.Header(), b.header)
			w.Header().Set(middleware.RoleHeader, role)
			w.WriteHeader(b.status)
			_, _ = w.Write(b.body.Bytes())
		})
	}
}

// buffered is a response in memory.
type buffered struct {
	header http.Header
	status int
	body   bytes.Buffer
}

func (b *buffered) Header() http.Header         { return b.header }
func (b *buffered) WriteHeader(status int)      { b.status = status }
func (b *buffered) Write(p []byte) (int, error) { return b.body.Write(p) }
func (b *buffered) Flush()                      {}

// BenchmarkTokenLag measures the time from the handler's flush until a client receives the token.
// The clients are the leader, a local follower and a follower in another process. The handler
// writes one token per millisecond.
func BenchmarkTokenLag(b *testing.B) {
	server := redistest.Start(b)
	began := time.Now()
	var ready sync.WaitGroup
	tokens := 0

	handler := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_ = http.NewResponseController(w).Flush()
		ready.Wait()
		tick := time.NewTicker(time.Millisecond)
		defer tick.Stop()
		for range tokens {
			<-tick.C
			fmt.Fprintln(w, time.Since(began).Nanoseconds())
			_ = http.NewResponseController(w).Flush()
		}
	})

	var urls []string
	for range 2 {
		locks := openLocks(b, &redis.Options{Addr: server.Addr()})
		pod := httptest.NewServer(httplock.New(locks, keyfuncs.Const("key"), middleware.WithJoin(join.New(locks)))(handler))
		defer pod.Close()
		urls = append(urls, pod.URL)
	}

	var mu sync.Mutex
	lags := make(map[string][]time.Duration)
	read := func(client, url string, arrived func()) {
		resp, err := http.Get(url)
		if err != nil {
			b.Error(err)
			return
		}
		defer resp.Body.Close()
		arrived()

		var samples []time.Duration
		for lines := bufio.NewScanner(resp.Body); lines.Scan(); {
			var at time.Duration
			_, _ = fmt.Sscan(strings.TrimSpace(lines.Text()), &at)
			samples = append(samples, time.Since(began)-at)
		}

		mu.Lock()
		defer mu.Unlock()
		lags[client] = append(lags[client], samples...)
	}

	for b.Loop() {
		tokens = 200
		ready.Add(3)
		var all sync.WaitGroup
		led := make(chan struct{})
		all.Go(func() { read("leader", urls[0], func() { close(led); ready.Done() }) })
		<-led
		all.Go(func() { read("local", urls[0], ready.Done) })
		all.Go(func() { read("remote", urls[1], ready.Done) })
		all.Wait()
	}

	for client, samples := range lags {
		slices.Sort(samples)
		b.ReportMetric(float64(samples[len(samples)/2].Nanoseconds())/1e6, client+"-ms")
		b.ReportMetric(float64(samples[len(samples)*99/100].Nanoseconds())/1e6, client+"-p99-ms")
	}
	b.ReportMetric(0, "ns/op")
}
