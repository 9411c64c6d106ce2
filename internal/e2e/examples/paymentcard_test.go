//go:build !premerge

package examples_test

import (
	"net/http"
	"testing"

	"github.com/chromedp/cdproto/fetch"
	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
)

// fakeStripeJS replaces Stripe.js. Its card field takes the name of a simulated card.
// tsc checks the page's calls against the types of the real script.
const fakeStripeJS = `window.Stripe = (key) => ({
	elements: () => ({
		create: () => ({
			input: document.createElement("input"),
			mount(selector) { document.querySelector(selector).append(this.input) },
		}),
	}),
	createPaymentMethod: async ({ card }) => card.input.value
		? { paymentMethod: { id: "pm_" + card.input.value + "_" + key } }
		: { error: { type: "validation_error", message: "Your card number is incomplete." } },
})`

// openWithStripeJS opens a page, and answers its request for Stripe.js with script.
func (b tab) openWithStripeJS(url, script string) {
	b.t.Helper()
	_, err := chromedp.Call(b.ctx, fetch.Enable, fetch.EnableParams{Patterns: []*fetch.RequestPattern{{URLPattern: "https://js.stripe.com/*"}}})
	require.NoError(b.t, err)
	requests := chromedp.Events(b.ctx, fetch.RequestPaused)
	answered := make(chan error, 1)
	go func() {
		defer close(answered)
		for request, err := range requests {
			if err == nil {
				_, err = chromedp.Call(b.ctx, fetch.FulfillRequest,
					fetch.FulfillRequestParams{RequestID: request.RequestID, ResponseCode: http.StatusOK, Body: []byte(script)})
			}
			answered <- err
			return
		}
	}()

	b.do(chromedp.Navigate(url))
	require.NoError(b.t, <-answered)
}

func TestPaymentPageSendsTheCardFromStripeJS(t *testing.T) {
	chromium.Parallel(t)
	s := startPaymentService(t, pgtest.Database(t))
	url := "http://" + startPod(t, buildExample(t, "payments"), append(s.podEnv, "PROVIDER_PUBLISHABLE_KEY=pk_test_1")...).addr
	b := tab{t, chromium.Tab(t)}

	b.openWithStripeJS(url, "// The script was blocked.")
	b.hasText("#status", notPaidText)
	b.doubleClick("button")
	b.hasText("#status.declined", "The card form could not be loaded. Please reload the page.")

	b.openWithStripeJS(url, fakeStripeJS)
	b.hasText("#status", notPaidText)
	b.until(`!document.querySelector("select")`)
	b.do(chromedp.KeyEvent("\t\r")) // The card is the first field.
	b.hasText("#status.declined", "Your card number is incomplete.")
	assert.Empty(t, s.sentCalls())

	b.do(chromedp.KeyEvent("good\t\r\r"))
	b.hasText("#status.paid", "Paid.")
	assert.Equal(t, []string{"pm_good_pk_test_1"}, s.chargedCards(t, "7"))
}
