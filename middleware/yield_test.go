package middleware_test

import (
	"fmt"
	"html/template"
	"io"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// A backlog is a stream whose events are always ready. It ends when the function returns false.
// The scheduler alone preempts its reader after 200 events or more.
type backlog func() (more bool)

func (more backlog) Read(p []byte) (int, error) {
	if !more() {
		return 0, io.EOF
	}
	for start := time.Now(); time.Since(start) < 50*time.Microsecond; { // the cost of parsing an event
	}
	return copy(p, "data: x\n\n"), nil
}

// A copyingRecorder implements io.ReaderFrom, as the writer of net/http does.
type copyingRecorder struct{ *httptest.ResponseRecorder }

func (w copyingRecorder) ReadFrom(src io.Reader) (int64, error) {
	return io.Copy(w.ResponseRecorder, src)
}

// startIdleGoroutines shortens the time slice of a handler that yields.
func startIdleGoroutines(t testing.TB) {
	ctx := t.Context()
	for range 1000 {
		go func() { <-ctx.Done() }()
	}
}

// eachRelay runs test on one processor, for each way in which a guarded handler can write a stream.
func eachRelay(t *testing.T, test func(t *testing.T, relay func(key int, stream backlog))) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	startIdleGoroutines(t)

	echo := func(w http.ResponseWriter, r *http.Request) {
		flush(w)
		_, _ = io.Copy(w, r.Body)
	}
	plain, router := httplock.New(memlock.New(), keyfuncs.Path)(http.HandlerFunc(echo)), gin.New()
	router.POST("/:key", ginlock.New(memlock.New(), keyfuncs.Path), gin.WrapF(echo))

	for name, serve := range map[string]func(*http.Request){
		"Write":    func(r *http.Request) { plain.ServeHTTP(httptest.NewRecorder(), r) },
		"ReadFrom": func(r *http.Request) { plain.ServeHTTP(copyingRecorder{httptest.NewRecorder()}, r) },
		"gin":      func(r *http.Request) { router.ServeHTTP(httptest.NewRecorder(), r) },
	} {
		t.Run(name, func(t *testing.T) {
			test(t, func(key int, stream backlog) {
				serve(httptest.NewRequest(http.MethodPost, "/"+strconv.Itoa(key), stream))
			})
		})
	}
}

func TestManyHandlersWithABacklogYieldTheProcessor(t *testing.T) {
	eachRelay(t, func(t *testing.T, relay func(int, backlog)) {
		const handlers, rounds = 50, 8
		var latest, switches, events atomic.Int64
		var running sync.WaitGroup
		for key := range handlers {
			running.Go(func() {
				relay(key, func() bool {
					if latest.Swap(int64(key)) != int64(key) {
						switches.Add(1)
					}
					events.Add(1)
					return switches.Load() < handlers*rounds
				})
			})
		}
		running.Wait()

		// The handlers start to yield after 2,000 events. Each later round has about 500.
		require.Less(t, int(events.Load()), 12_000)
	})
}

func TestSingleHandlerKeepsTheProcessor(t *testing.T) {
	eachRelay(t, func(t *testing.T, relay func(int, backlog)) {
		var otherRan atomic.Bool
		go func() {
			for t.Context().Err() == nil {
				otherRan.Store(true)
				runtime.Gosched()
			}
		}()

		var events, interruptions int
		relay(0, func() bool {
			if otherRan.Swap(false) {
				interruptions++
			}
			events++
			return events < 300
		})
		require.Less(t, interruptions, 30)
	})
}

// BenchmarkBusyPod measures responses of 1,000 rows while one other goroutine computes on each
// processor, and 1,000 goroutines are idle. It is a check against regressions: a guard must add no
// measurable time to a response.
func BenchmarkBusyPod(b *testing.B) {
	rows := make([]int, 1000)
	router := gin.New()
	router.SetHTMLTemplate(template.Must(template.New("page").Parse(
		`<table>{{range $id, $cents := .}}<tr><td><a href="/orders/{{$id}}">{{$id}}</a><td>{{$cents}}{{end}}</table>`)))
	for _, group := range []*gin.RouterGroup{router.Group("/unguarded"), router.Group("/guarded", ginlock.New(memlock.New(), keyfuncs.Path))} {
		group.POST("/page", func(c *gin.Context) { c.HTML(http.StatusOK, "page", rows) })
		group.POST("/export", func(c *gin.Context) {
			for id, cents := range rows {
				fmt.Fprintf(c.Writer, "%d,%d\n", id, cents)
				c.Writer.Flush()
			}
		})
	}
	srv := serve(b, http1, router)

	startIdleGoroutines(b)
	ctx := b.Context()
	for range runtime.GOMAXPROCS(0) {
		go func() {
			for ctx.Err() == nil {
			}
		}()
	}

	for _, path := range []string{"unguarded/page", "guarded/page", "unguarded/export", "guarded/export"} {
		b.Run(path, func(b *testing.B) {
			for b.Loop() {
				require.Equal(b, http.StatusOK, mustFetch(b, srv, sitetest.Path("/"+path)).StatusCode)
			}
		})
	}
}
