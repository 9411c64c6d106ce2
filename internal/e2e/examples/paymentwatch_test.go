//go:build !premerge

package examples_test

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

const (
	pollInterval   = 2 * time.Second
	maxReadPause   = 8 * time.Second // between two reads of the provider
	declinedText   = "Your card was declined."
	unloadableText = "The order cannot be loaded at the moment."
	unknownText    = "We cannot check at the moment whether this order is paid."
)

// intentReads returns how often the pods have read an intent from the provider.
func (s *paymentService) intentReads() (n int) {
	for _, call := range s.sentCalls() {
		if call.request.Method == http.MethodGet && readsIntent.MatchString(call.request.URL.Path) {
			n++
		}
	}
	return n
}

// reopenBehindProxy opens the page again, and returns its network.
func reopenBehindProxy(s *paymentService, b tab) *redistest.Proxy {
	b.t.Helper()
	network := redistest.NewProxy(b.t, s.pods[0].addr)
	b.do(chromedp.Navigate("http://" + network.Addr() + "/?order=42"))
	b.hasText("#status", notPaidText)
	return network
}

func TestDeclinedPaymentPageShowsAPaymentAndARefundFromElsewhere(t *testing.T) {
	s, b := openPaymentPage(t)
	b.useFakeClock()
	b.payWith("A declined card")
	b.hasText("#status", declinedText)

	b.idle(2 * pollInterval) // A read from before the payment can still be running.
	reads := s.intentReads()
	assert.Equal(t, pollInterval, b.idle(time.Minute))
	b.hasText("#status", declinedText)
	assert.Equal(t, reads, s.intentReads())

	s.pods[1].postUntil(t, "42/pay", "a", "good", http.StatusCreated)
	b.hasText("#status.paid", "Paid.")
	b.until(`!document.forms[0].checkVisibility()`)

	assert.Equal(t, pollInterval, b.idle(time.Minute))
	s.pods[1].postUntil(t, "42/refund", "b", "", http.StatusAccepted)
	b.hasText("#status", "Refunded.")
}

func TestIdlePaymentPageReadsTheDatabaseOftenAndTheProviderRarely(t *testing.T) {
	s, b := openPaymentPage(t)
	b.do(chromedp.Navigate("about:blank"))
	s.pods[1].postUntil(t, "42/pay", "a", "declined", http.StatusPaymentRequired) // The order now has an intent.
	before := s.intentReads()

	b.do(chromedp.Navigate("http://" + s.pods[0].addr + "/?order=42"))
	b.useFakeClock()
	assert.Equal(t, pollInterval, b.idle(3*time.Minute))

	// The first six pauses are shorter than the limit.
	reads := s.intentReads() - before
	seconds, err := chromedp.Run(b.ctx, chromedp.Evaluate[float64]("(Date.now() - performance.timeOrigin) / 1000"))
	require.NoError(t, err)
	assert.LessOrEqual(t, float64(reads), 7+seconds/maxReadPause.Seconds())
	assert.Greater(t, reads, 1)

	s.pods[1].postUntil(t, "42/pay", "b", "good", http.StatusCreated)
	b.hasText("#status", "Paid.")
}

func TestPaymentPageDoesNotCallAnOrderUnpaidDuringAnOutageOfTheProvider(t *testing.T) {
	s, b := openPaymentPage(t)
	b.useFakeClock()
	b.idle(3 * time.Minute)

	payer := tab{t, chromium.Tab(t)}
	payer.do(chromedp.Navigate("http://" + s.pods[1].addr + "/?order=42"))
	payer.hasText("#status", notPaidText)
	call := s.hold(t, 1, movesMoney, func() { payer.payWith("A good card") })
	waitUntil(t, func() bool { return s.intentReads() > 0 }) // The first tab has read the unpaid intent.

	s.takeProviderDown()
	call.deliver()
	payer.do(chromedp.Reload())
	for _, each := range []tab{b, payer} {
		each.hasText("#status", unknownText)
		each.hasText("h1", "Order 42: €19.99")
	}

	s.providerDown.Store(false)
	b.hasText("#status", "Paid.")
}

func TestPayingPageShowsAPaymentThatOnlyTheWebhookReports(t *testing.T) {
	s, b := openPaymentPage(t)
	s.webhooksTo.Store(&s.pods[1])
	b.useFakeClock()
	b.run(`window.posts = 0; const realFetch = fetch;
		window.fetch = (url, init) => { if (init?.method === "POST") posts++; return realFetch(url, init) }`)
	call := s.hold(t, 1, movesMoney, func() { b.payWith("A good card") })

	b.jump(pollInterval)
	b.hasText("#status", "Paying…")
	call.deliver()
	b.hasText("#status", "Paid.")
	assert.Zero(t, s.intentReads())

	// The client repeats its silent request, and finally gives up.
	b.run(`window.changed = false;
		new MutationObserver(() => { changed = true }).observe(document.querySelector("#status"), { childList: true })`)
	b.idle(12 * time.Minute)
	b.until(`posts > 1 && !changed && !document.forms[0].checkVisibility()`)
	assert.Len(t, s.chargedCards(t, "42"), 1)
}

// statusAfter advances the fake clock between two polls, and returns the status that the next poll shows.
func (b tab) statusAfter(d time.Duration) string {
	b.t.Helper()
	b.until(fmt.Sprintf(`clock.hasTimer() && (clock.jump(%d), true)`, d.Milliseconds()))
	status, err := chromedp.Run(b.ctx, chromium.Poll[string](`clock.hasTimer() && document.querySelector("#status").textContent`))
	require.NoError(b.t, err)
	return status
}

func TestPaymentPageFollowsTheProviderAfterMinutesWithoutAChange(t *testing.T) {
	s, b := openPaymentPage(t)
	s.pods[1].postUntil(t, "42/pay", "a", "declined", http.StatusPaymentRequired)
	b.useFakeClock()
	b.idle(90 * time.Second)

	s.providerDown.Store(true)
	assert.Equal(t, unknownText, b.statusAfter(maxReadPause))

	s.providerDown.Store(false)
	assert.Equal(t, notPaidText, b.statusAfter(maxReadPause))

	read := s.hold(t, 1, readsIntent, func() { b.jump(maxReadPause) })
	read.replyWith(http.StatusOK, `{"status":"processing"}`)
	b.hasText("#status", "Waiting for the bank…")

	assert.Equal(t, notPaidText, b.statusAfter(maxReadPause))
	b.until(`document.forms[0].checkVisibility()`)
}

func TestHiddenPaymentPageDoesNotPoll(t *testing.T) {
	s, b := openPaymentPage(t)
	b.useFakeClock()
	b.run(`window.setHidden = (value) => { // Headless tabs are always visible.
		Object.defineProperty(document, "hidden", { value, configurable: true });
		return document.dispatchEvent(new Event("visibilitychange"));
	}`)
	b.until(`clock.hasTimer() && setHidden(true)`) // between two polls
	b.run(`window.requests = 0; const realFetch = fetch;
		window.fetch = (url, init) => { requests++; return realFetch(url, init) }`)

	s.pods[1].postUntil(t, "42/pay", "a", "good", http.StatusCreated)
	b.jump(time.Hour)
	b.until(`requests === 0 && !clock.hasTimer()`)
	b.hasText("#status", notPaidText)

	b.run(`setHidden(false)`)
	b.hasText("#status", "Paid.")
}

func TestPaymentPageReportsALostNetworkAndRecovers(t *testing.T) {
	s, b := openPaymentPage(t)
	network := reopenBehindProxy(s, b)
	b.useFakeClock()
	cutOff := func(d time.Duration) {
		network.Refuse(true)
		network.CutAll()
		assert.Equal(t, pollInterval, b.idle(d))
	}

	cutOff(3 * time.Minute)
	b.hasText("#status", unloadableText)
	network.Refuse(false)
	b.hasText("#status", notPaidText)

	cutOff(10 * time.Second)
	s.pods[1].postUntil(t, "42/pay", "a", "good", http.StatusCreated)
	network.Refuse(false)
	b.hasText("#status", "Paid.")

	cutOff(10 * time.Second)
	b.hasText("#status", "Paid.")
}

func TestPaymentPageTellsALatePayerWhetherTheOrderIsRefunded(t *testing.T) {
	s, b := openPaymentPage(t)
	for order, want := range map[string]string{"7": "This order is already paid.", "42": "Refunded."} {
		b.do(chromedp.Navigate("http://" + s.pods[0].addr + "/?order=" + order))
		b.hasText("#status", notPaidText)

		s.pods[1].postUntil(t, order+"/pay", "pay-"+order, "good", http.StatusCreated)
		if want == "Refunded." {
			s.pods[1].postUntil(t, order+"/refund", "refund", "", http.StatusAccepted)
		}
		b.run(`document.forms[0].requestSubmit()`) // A poll can have hidden the button by now.
		b.hasText("#status", want)
		assert.Len(t, s.chargedCards(t, order), 1)
	}
}
