package chatserver

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"sync/atomic"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/examples/chatserver/demomodel"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

const resumedAndComplete = "resumed: complete, without a second run of the model"

// A service is two pods and a manual model behind a proxy.
type service struct {
	*pod  // address of the proxy
	runs  <-chan chan<- string
	proxy *httptest.Server
	moves atomic.Int32
}

func startService(t *testing.T, args ...string) *service {
	t.Helper()
	model, runs := startManualModel(t)
	args = append(args, "-redis", redistest.Start(t).Addr(), "-upstream", model)
	var pods [2]*url.URL
	for i := range pods {
		var err error
		pods[i], err = url.Parse(startPod(t, args...).url)
		require.NoError(t, err)
	}

	s := &service{runs: runs}
	s.proxy = httptest.NewServer(&httputil.ReverseProxy{
		Rewrite:   func(r *httputil.ProxyRequest) { r.SetURL(pods[s.moves.Load()%2]) },
		Transport: sitetest.BufferRequests(http.DefaultTransport),
	})
	t.Cleanup(func() {
		s.proxy.CloseClientConnections()
		s.proxy.Close()
	})
	s.pod = &pod{url: s.proxy.URL}
	return s
}

// switchPod sends later requests to the other pod.
func (s *service) switchPod() { s.moves.Add(1) }

func (b *browser) reload() {
	b.t.Helper()
	b.do(chromedp.Reload())
	b.until(`document.querySelectorAll("#models option").length > 0`)
}

// untilAnswer waits until the last answer has this text and note.
func (b *browser) untilAnswer(text, note string) {
	b.t.Helper()
	b.until(fmt.Sprintf(`document.querySelector(".assistant:last-child")?.textContent === %q`, text+note))
}

func TestPageResumes(t *testing.T) {
	parallel(t)
	s := startService(t)
	b := openPage(t, s.pod)
	b.do(chromedp.SendKeys(chromedp.CSS("#session"), "/2"))
	b.say("count <b>slowly</b>")
	tokens := receive(t, s.runs)
	b.untilAnswer("", "leader: answering…")

	// The page has no event ID yet.
	s.switchPod()
	b.reload()
	tokens <- "1"
	b.untilAnswer("1", "resumed: answering…")

	s.switchPod()
	b.reload()
	tokens <- "2"
	b.untilAnswer("12", "resumed: answering…")

	s.switchPod()
	s.proxy.CloseClientConnections()
	tokens <- "3"
	b.untilAnswer("123", "resumed: answering…")

	// The answer ends while the tab shows another page.
	b.do(chromedp.Navigate(s.url + "/healthz"))
	tokens <- "4"
	close(tokens)
	b.load(s.pod)
	b.untilAnswer("1234", resumedAndComplete)

	b.say("again")
	receive(t, s.runs) <- "5"
	b.until(`document.querySelector(".assistant:last-child p").textContent === "5"`)
	s.switchPod()
	b.reload()
	b.untilAnswer("5", "resumed: answering…")
	b.do(chromedp.Click(chromedp.CSS("#stop")))
	b.untilAnswer("5", "stopped")

	b.reload()
	b.untilAnswer("5", "stopped")
	assert.Equal(t, []string{"count <b>slowly</b>", "1234", "again", "5"}, b.texts(".entry p"))
	assert.Empty(t, s.runs, "the model ran again")
	b.say("the session is free")
	receive(t, s.runs)
}

func TestPageSendsItsHistoryAfterAReload(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t))
	b.say("hello")
	b.until(`document.querySelector(".assistant p").textContent !== ""`)
	b.reload()
	b.until(`document.querySelector(".assistant small").textContent.includes("complete")`)
	b.say("and again")
	b.until(`document.querySelectorAll(".assistant p")[1]?.textContent.includes("message 2 of")`)
}

func TestPageStopsAnAnswerThatHasNotBegun(t *testing.T) {
	parallel(t)
	called, cancelled := make(chan struct{}), make(chan struct{})
	mux := http.NewServeMux()
	mux.HandleFunc("/models", demomodel.Model{}.Models)
	mux.HandleFunc("/chat/completions", func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		close(called)
		<-r.Context().Done()
		close(cancelled)
	})
	b := openPage(t, startPod(t, "-upstream", serveTest(t, mux)))

	b.say("hello")
	receive(t, called)

	b.do(chromedp.Click(chromedp.CSS("#stop")))
	b.untilAnswer("", "stopped")
	receive(t, cancelled)
}

func TestEventSourceResumesAndStops(t *testing.T) {
	parallel(t)
	s := startService(t, "-resume")
	b := openPage(t, s.pod)

	b.until(`(fetch("/v1/chat/completions", { method: "POST", body: '{"user":"carol","stream":true}' }).then((response) => {
		response.body.cancel();
		window.source = new EventSource("/v1/sessions/default/stream?user=carol");
		window.received = "";
		source.onmessage = ({ data }) => { received += data === "[DONE]" ? data : JSON.parse(data).choices[0].delta.content ?? "" };
	}), true)`)
	tokens := receive(t, s.runs)
	tokens <- "1"
	b.until(`window.received === "1"`)

	s.switchPod()
	s.proxy.CloseClientConnections()
	tokens <- "2"
	close(tokens)
	b.until(`source.readyState === EventSource.CLOSED && received === "12[DONE]"`)
	assert.Empty(t, s.runs, "the model ran again")
}
