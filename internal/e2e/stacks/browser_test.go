package stacks_test

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// A browserPath is the way from Chromium to two pods. Chromium repeats any method, and nginx a PUT.
type browserPath struct{ name, method, nginx string }

var browserPaths = []browserPath{
	{"direct", http.MethodPost, ""},
	{"nginx over HTTP1.0", http.MethodPut, "proxy_http_version 1.0;"},
	{"nginx over HTTP1.1", http.MethodPut, `proxy_http_version 1.1; proxy_set_header Connection "";`},
}

func TestInterruptedAutosaveIsNotRepeated(t *testing.T) {
	for _, path := range browserPaths {
		t.Run(path.name, func(t *testing.T) {
			saved := make(chan string, 100)
			var first sync.Once
			editor := path.open(t, func(c *gin.Context) {
				saved <- c.Query("version")
				first.Do(func() { <-c.Request.Context().Done() }) // This save outlasts its interrupt.
				c.JSON(http.StatusOK, gin.H{"saved": true})
			}, middleware.WithInterrupt(timeout))

			editor.save("v1")
			require.Equal(t, "v1", <-saved)
			editor.save("v2")

			assert.Equal(t, "409", editor.result("v1"))
			assert.Equal(t, "200", editor.result("v2"))
			require.Len(t, saved, 1)
			assert.Equal(t, "v2", <-saved)
		})
	}
}

func TestPanicAfterTheWriteIsNotRepeated(t *testing.T) {
	for name, respond := range map[string]gin.HandlerFunc{
		"panic":                     func(c *gin.Context) { c.JSON(http.StatusCreated, gin.H{"saved": true}); panic("broken") },
		"rollback after a redirect": func(c *gin.Context) { c.Redirect(http.StatusSeeOther, "/"); panic(http.ErrAbortHandler) },
	} {
		for _, path := range browserPaths {
			t.Run(name+"/"+path.name, func(t *testing.T) {
				var runs atomic.Int32
				editor := path.open(t, func(c *gin.Context) {
					runs.Add(1)
					respond(c)
				})

				editor.save("v1")
				assert.Equal(t, "500", editor.result("v1"))
				assert.EqualValues(t, 1, runs.Load())
			})
		}
	}
}

const editorPage = `<!doctype html><link rel="icon" href="data:,"><script>
const results = {};
function save(method, version) {
  fetch("/draft?version=" + version, { method, body: version })
    .then((response) => response.text().then(() => "" + response.status, () => response.status + " aborted"), () => "no header")
    .then((result) => (results[version] = result));
  return true;
}
</script>`

// An editor is a tab with editorPage. Its first save reuses the connection of the page.
type editor struct {
	t      *testing.T
	tab    context.Context
	method string
}

// open starts two pods with redsynclock, and opens their page.
func (p browserPath) open(t *testing.T, save gin.HandlerFunc, opts ...middleware.Option) editor {
	redis := redistest.Start(t)
	var pods [2]http.Handler
	for i := range pods {
		locks, err := redsynclock.New(redis.Client())
		require.NoError(t, err)
		t.Cleanup(func() { _ = locks.Close() })

		router := gin.Default()
		router.GET("/", func(c *gin.Context) { c.Data(http.StatusOK, "text/html", []byte(editorPage)) })
		router.Handle(p.method, "/draft", ginlock.New(locks, keyfuncs.Const("draft"), opts...), save)
		pods[i] = router
	}
	url := p.balance(t, pods)

	tab := chromium.Tab(t)
	require.NoError(t, chromedp.Do(tab, chromedp.Navigate(url)))
	return editor{t, tab, p.method}
}

// balance returns a URL whose requests alternate between the pods.
func (p browserPath) balance(t *testing.T, pods [2]http.Handler) string {
	if p.nginx == "" {
		var requests atomic.Int32
		alternate := func(w http.ResponseWriter, r *http.Request) { pods[requests.Add(1)%2].ServeHTTP(w, r) }
		return sitetest.Serve(t, http.HandlerFunc(alternate), false).URL
	}

	var upstream string
	for _, pod := range pods {
		upstream += fmt.Sprintf("server %s;", sitetest.Serve(t, pod, false).Listener.Addr())
	}
	addr := redistest.FreeAddr(t)
	runNginx(t, upstream+"keepalive 4;", addr, p.nginx)
	return "http://" + addr
}

func (e editor) save(version string) {
	_, err := chromedp.Run(e.tab, chromedp.Evaluate[bool](fmt.Sprintf("save(%q, %q)", e.method, version)))
	require.NoError(e.t, err)
}

// result waits for the end of a save.
func (e editor) result(version string) string {
	result, err := chromedp.Run(e.tab, chromium.Poll[string]("results."+version))
	require.NoError(e.t, err)
	return result
}
