//go:build !premerge

package examples_test

import (
	"context"
	"net/http"
	"net/http/httputil"
	"net/url"
	"sync/atomic"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
)

// stopDuringOutage clicks Stop while the client retries, and lets three seconds pass. The tab needs the fake clock.
func stopDuringOutage(b tab) {
	b.t.Helper()
	b.hasText("#status", "Waiting for the server…")
	b.doubleClick("#stop")
	b.until(`["Stopping…", "` + stopUnconfirmed + `"].includes(document.querySelector("#error").textContent)`)
	b.jump(3 * time.Second)
}

// endOutage also ends the client's current pause. The tab needs the fake clock.
func endOutage(s *site, b tab) {
	s.t.Helper()
	s.offline.Store(false)
	b.jump(4 * time.Second)
}

func TestChatPagesClaimOnlyWhatHasHappened(t *testing.T) {
	onBothPages(t, map[string]scenario{
		"Stop during an outage": func(t *testing.T, s *site, b tab) {
			b.until(ready)
			b.useFakeClock()

			// The message has not reached the server.
			s.offline.Store(true)
			b.say("hi")
			stopDuringOutage(b)
			b.endsWith("hi", stopUnconfirmed)
			b.hasText("#text", "hi")

			endOutage(s, b)
			b.endsWith("hi", "Stopped.")

			// The model finishes before the Stop arrives.
			call := begin(s, b)
			s.offline.Store(true)
			s.proxy.CloseClientConnections()
			stopDuringOutage(b)
			b.endsWith("hi", "one ", stopUnconfirmed)

			call.finish("two")
			s.untilKeysHeld(0)
			endOutage(s, b)
			b.endsWith("hi", "one two")
			b.hasText("#text", "")

			// The client has given up the message, and the page waits for the history.
			b.skipPauses()
			s.offline.Store(true)
			b.say("more")
			b.until(`skipped > 180_000`)
			b.doubleClick("#stop")
			b.until(ready)
			b.hasText("#error", stopUnconfirmed)
			b.hasText("#text", "more")
		},
		"Stop while a reloaded page waits for the history": func(t *testing.T, s *site, b tab) {
			b.until(ready)
			call := begin(s, s.open("1"))

			var isDown atomic.Bool
			isDown.Store(true)
			s.routes.HandleFunc("/chats/1/messages", func(w http.ResponseWriter, r *http.Request) {
				if isDown.Load() {
					w.WriteHeader(http.StatusServiceUnavailable)
					return
				}
				proxyTo(s.pods[0]).ServeHTTP(w, r)
			})
			b.say("more")
			b.hasText("#status", "Waiting for the server…")
			b.do(chromedp.Reload())
			b.hasText("#status", "Waiting for the server…")
			b.doubleClick("#stop") // The page knows no answer, so it sends no Stop.

			isDown.Store(false)
			b.shows("hi", "one ")
			b.hasText("#text", "more")
			call.finish("two")
			b.until(ready)
		},
		"New chat with a full storage": func(t *testing.T, s *site, b tab) {
			b.until(ready)
			b.run(`Storage.prototype.setItem = () => { throw new DOMException("full", "QuotaExceededError") }`)
			b.do(chromedp.Click(chromedp.CSS("#new")))
			s.until(func() bool { // Polling inside the page would fail during the navigation.
				moved, _ := chromedp.Run(b.ctx, chromedp.Evaluate[bool](`location.search !== "?chat=1"`))
				return moved
			})
		},
		"the retry of a message that another tab has stopped": func(t *testing.T, s *site, b tab) {
			b.say("hi")
			s.nextCall()
			s.offline.Store(true)
			s.proxy.CloseClientConnections()
			bodyOf(t, s.pods[1].send(t, "ann", "POST /chats/1/stop", ""))
			s.untilKeysHeld(0)

			s.offline.Store(false)
			b.endsWith("hi", "Stopped.")
			b.hasText("#text", "")
		},
		"a second tab resends a failed question": func(t *testing.T, s *site, b tab) {
			sendToFailingModel(s, b)
			s.untilKeysHeld(0)
			before := s.streams.Load()
			b.focus()
			s.until(func() bool { return s.streams.Load() > before })
			b.endsWith("hi", unavailable)

			second := s.open("1")
			second.endsWith("hi", noAnswer)
			second.doubleClick("#send")
			call := s.nextCall()
			call.words <- "one "
			second.shows("hi", "one ")

			b.focus()
			b.shows("hi", "one ")
			b.hasText("#text", "")
			call.finish("two")
			b.endsWith("hi", "one two")
		},
		"a reload after the budget has refused a question": func(t *testing.T, s *site, b tab) {
			b.say("hi")
			s.nextCall().finish(expensive)
			b.endsWith("hi", expensive)
			s.untilKeysHeld(0)
			b.say("more")
			b.endsWith("hi", expensive, "more", budgetTooLow)

			reload(s, b)
			b.endsWith("hi", expensive)
			b.hasText("#text", "more")

			b.enter("")
			reload(s, b)
			b.endsWith("hi", expensive)
			b.hasText("#text", "")
		},
		"two quick presses of Enter send once": func(t *testing.T, s *site, b tab) {
			b.until(ready)
			s.nextFailure.Store(&wrongKey)
			b.enter("hi")
			second := b.pressEnterOn("#send")
			s.nextCall()
			b.endsWith("hi", unavailable)
			b.hasText("#text", "hi")

			b.pressEnterAt(second)
			b.endsWith("hi", unavailable)

			b.pressEnterAt(time.Now().Add(500 * time.Millisecond))
			s.nextCall().finish("one")
			b.endsWith("hi", "one")
		},
	}, func(*site) {})
}

func TestChatNotesAQuestionWhoseCallDoesNotFitTheBudget(t *testing.T) {
	// At this price, the longest answer costs 6.00, and the budget has 5.00.
	_, p := startChatPod(t, "OPENAI_MODEL=other", "OPENAI_INPUT_PRICE=0", "OPENAI_OUTPUT_PRICE=3000")
	assert.Contains(t, bodyOf(t, p.ask(t, "1", "hi")), "insufficient_quota")
	assert.Contains(t, bodyOf(t, p.send(t, "ann", "GET /chats/1/messages", "")), overBudget)
}

// The React component has no field before its script has loaded.
func TestChatPageKeepsTextThatIsTypedBeforeItsScript(t *testing.T) {
	chromium.Parallel(t)
	s := startSite(t, "/", nil)
	b := s.open("1")
	b.until(ready)
	b.enter("a draft")

	var requested atomic.Bool
	typed, sendScript := context.WithCancel(t.Context())
	defer sendScript()
	s.routes.HandleFunc("/page.js", func(w http.ResponseWriter, r *http.Request) {
		requested.Store(true)
		<-typed.Done()
		httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: s.pods[0].addr}).ServeHTTP(w, r)
	})
	b.run(`location.reload()`)
	s.until(requested.Load)
	b.until(`document.querySelector("#send")?.disabled === true`)
	b.until(`document.activeElement.id === "text"`) // Otherwise Chromium can log that it has blocked the autofocus.
	b.typeOn("and more")
	sendScript()
	b.until(ready)
	b.hasText("#text", "a draft\n\nand more")

	b.do(chromedp.Reload())
	b.until(ready)
	b.hasText("#text", "a draft\n\nand more")
}
