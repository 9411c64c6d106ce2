package examples_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
)

const (
	notPaidText     = "This order is not paid."
	wrongCVCText    = "Your card's security code is incorrect."
	unconfirmedText = "The payment is not confirmed. Please try again. You will not be charged twice."
)

// payWith clicks Pay if the page shows its form. card is the label of an option, or the name of another card.
func (b tab) payWith(card string) {
	b.t.Helper()
	b.run(fmt.Sprintf(`{
		const form = document.forms[0], card = %q;
		const option = [...form.card.options].find(({ text }) => text === card) ?? form.card.appendChild(new Option(card));
		option.selected = true;
		if (form.checkVisibility()) form.querySelector("button").click();
	}`, card))
}

// arrivesAt waits until a loaded page has this line. Unlike until, it continues after a navigation.
func (b tab) arrivesAt(line string) {
	b.t.Helper()
	waitUntil(b.t, func() bool {
		text, _ := chromedp.Run(b.ctx, chromedp.Evaluate[string](`document.readyState === "complete" ? document.body.innerText : ""`))
		return strings.Contains("\n"+text+"\n", "\n"+line+"\n")
	})
}

func openPaymentPage(t *testing.T) (*paymentService, tab) {
	chromium.Parallel(t)
	s := startPaymentService(t, pgtest.Database(t))
	b := tab{t, chromium.Tab(t)}
	b.do(chromedp.Navigate("http://" + s.pods[0].addr + "/?order=42"))
	b.hasText("#status", notPaidText)
	return s, b
}

// No webhook arrives in this test, so the page must get the state from the provider.
func TestPaymentPageFollowsTheBanksChallenge(t *testing.T) {
	s, b := openPaymentPage(t)
	for _, step := range []struct {
		atTheBank, text string
		charges         int
	}{
		{`history.back()`, "This order is not paid, because 3-D Secure was not completed.", 0},
		{`document.querySelector("[value=reject]").click()`, "3-D Secure has failed. Please try again, or use another card.", 0},
		{`document.querySelector("[value=approve]").click()`, "Paid.", 1},
	} {
		b.payWith("A card that needs 3-D Secure")
		b.arrivesAt("Simulated bank")
		b.run(step.atTheBank)
		b.arrivesAt(step.text)
		assert.Len(t, s.chargedCards(t, "42"), step.charges, step.atTheBank)
		assert.Equal(t, step.charges == 1, s.isPaid(t, "42"), step.atTheBank)
	}

	b.hasText("h1", "Order 42: €19.99")
	b.until(`!document.forms[0].checkVisibility()`)
}

func TestPaymentPageShowsTheProvidersReasonAsText(t *testing.T) {
	s, b := openPaymentPage(t)
	b.payWith("A card with a wrong CVC")
	b.hasText("#status.declined", wrongCVCText)

	call := s.hold(t, 1, movesMoney, func() { b.payWith("A good card") })
	b.hasText("#status.processing", "Paying…")
	call.replyWith(http.StatusPaymentRequired, `{"error":{"type":"card_error","message":"<b>No</b> &amp; no"}}`)
	b.hasText("#status.declined", "<b>No</b> &amp; no")

	b.payWith("threeDSecure-declined")
	b.arrivesAt("Simulated bank")
	b.run(`document.querySelector("[value=approve]").click()`)
	b.arrivesAt("Your card was declined.")

	pgtest.Exec(t, s.db, "UPDATE orders SET cents = 30 WHERE id = '7'")
	b.do(chromedp.Navigate("http://" + s.pods[0].addr + "/?order=7"))
	b.hasText("#status", notPaidText)
	b.payWith("A good card")
	b.hasText("#status.declined", "Amount must be at least €0.50 eur")

	b.until(`performance.getEntriesByType("resource").every(({ name }) => name.startsWith(location.origin + "/"))`)
	assert.Equal(t, http.StatusNotFound, s.pods[0].send(t, "ann", "POST /demo/orders", "").StatusCode)
	assert.NotContains(t, bodyOf(t, s.pods[0].send(t, "ann", "GET /", "")), "Order 42", "only the demo links to its orders")
}

func TestPaymentPageShowsTheStateAfterAReload(t *testing.T) {
	s, b := openPaymentPage(t)
	call := s.hold(t, 1, movesMoney, func() { b.payWith("A good card") })
	b.do(chromedp.Reload())
	b.hasText("#status", notPaidText)
	call.deliver().reply()
	b.hasText("#status", "Paid.")

	s.pods[1].postUntil(t, "42/refund", "a", "", http.StatusAccepted)
	b.do(chromedp.Reload())
	b.hasText("#status", "Refunded.")

	b.do(chromedp.Navigate("http://" + s.pods[0].addr + "/?order=43"))
	b.hasText("#status", "This order does not exist.")
}

func TestPaymentPageReportsAnOutageOfTheProvider(t *testing.T) {
	s, b := openPaymentPage(t)
	s.providerDown.Store(true)
	b.payWith("slow")
	b.hasText("#status", "The payment is not confirmed yet. Trying again…")
	b.skipPauses()
	b.hasText("#status", unconfirmedText)

	s.providerDown.Store(false)
	b.run(`window.setTimeout = realTimeout`)
	b.payWith("slow")
	b.hasText("#status", "Paid.")
	assert.Equal(t, []string{"slow"}, s.chargedCards(t, "42"))
}

func TestPaymentPageRecoversBehindNginxWithoutAClick(t *testing.T) {
	s, b := openPaymentPage(t)
	b.do(chromedp.Navigate(startNginx(t, s.pods, "")))
	b.until(`!isSecureContext`)
	b.hasText("#status", notPaidText)
	b.payWith("A declined card")
	b.hasText("#status", "Your card was declined.")
	b.screenshot()

	b.run(`document.forms[0].reset()`)
	s.hold(t, 1, movesMoney, func() { b.doubleClick("button") }).deliver()
	s.pods[0].Kill()
	b.hasText("#status", "Paid.")
	assert.Equal(t, []string{"pm_card_visa"}, s.chargedCards(t, "7"))
}
