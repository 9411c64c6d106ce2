package chatserver

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/inspect"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestInspectorReleasesAHolderOnAnotherPod(t *testing.T) {
	const user = "<script>console.log(1)</script>"
	for _, locker := range []string{"redislock", "redsynclock"} {
		t.Run(locker, func(t *testing.T) {
			parallel(t)
			model, runs := startManualModel(t)
			args := []string{"-redis", redistest.Start(t).Addr(), "-locker", locker, "-wait", "1m"}
			holderPod, waiterPod := startPod(t, append(args, "-upstream", model)...), startPod(t, args...)
			b := openPage(t, waiterPod)
			require.Equal(t, []string{"Held keys", "Metrics"}, b.texts("a[href='/debug/locks'], a[href='/metrics']"))
			b.screenshot("chat.png")

			holder := startChat(holderPod, user, "first")
			receive(t, runs) <- "unfinished"
			waiter := startChat(waiterPod, user, "second")
			b.do(chromedp.Navigate(waiterPod.url + "/debug/locks"))
			for deadline := time.Now().Add(20 * time.Second); strings.Join(b.texts(".waiters"), " ") != "1"; {
				require.True(t, time.Now().Before(deadline), "the page must show one key with one waiter")
				b.follow("header a") // Refresh
			}
			require.Contains(t, b.texts(".key")[0], user)
			require.Empty(t, b.texts("script"))
			require.Regexp(t, `^\d{16}$`, b.texts(".fence")[0])

			b.do(chromedp.Click(chromedp.CSS("summary")))
			b.screenshot("inspector.png")
			require.Empty(t, waiter)
			b.follow("button[value=release]")
			require.Contains(t, b.texts(".notice")[0], "The key was released")
			require.Contains(t, receive(t, waiter), "[DONE]")
			require.Contains(t, receive(t, holder), "lost")
		})
	}
}

func TestInspectorFitsAPhone(t *testing.T) {
	parallel(t)
	locks := memlock.New()
	for _, key := range []string{"alice:default", strings.Repeat("0123456789abcdef", 16)} {
		_, err := locks.Acquire(t.Context(), key, lock.Options{})
		require.NoError(t, err)
	}
	inspector, err := inspect.New(locks, inspect.Loopback, inspect.WithActions())
	require.NoError(t, err)
	server := sitetest.Serve(t, inspector, false)

	b := openTab(t)
	for _, width := range []int64{360, 768, 1024} {
		b.do(chromedp.EmulateViewport(width, 800), chromedp.Navigate(server.URL), chromedp.Click(chromedp.CSS("summary")))
		b.screenshot(fmt.Sprintf("inspector-%d.png", width))
		require.Len(t, b.texts(".key"), 2)

		hidden, err := chromedp.Run(b.ctx, chromedp.Evaluate[[]string](`
			[...document.querySelectorAll("tbody th, td, td > form > button, summary, details[open] button, input[type=search]")].filter((e) => {
				const box = e.getBoundingClientRect();
				return box.width === 0 || box.left < 0 || box.right > document.documentElement.clientWidth;
			}).map((e) => e.outerHTML)`))
		require.NoError(t, err)
		require.Empty(t, hidden, "elements outside a viewport of %d px", width)
		b.until(`[document.documentElement, document.querySelector(".panel")].every((e) => e.scrollWidth <= e.clientWidth)`)
	}
}

// startChat sends a message. The channel receives the response body, even an aborted one.
func startChat(p *pod, user, text string) <-chan string {
	body := `{"model":"reqlock-demo","stream":true,"messages":[{"role":"user","content":"` + text + `"}]}`
	response := make(chan string, 1)
	go func() {
		a := sitetest.Post(http.DefaultClient, p.url+"/v1/chat/completions", sitetest.Body(body), sitetest.Set(chatapi.UserHeader, user))
		response <- a.Text
	}()
	return response
}
