//go:build !premerge

package examples_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"net/http"
	"net/url"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

// A faultyService has one fault, and two orders for each reaction.
type faultyService struct {
	*paymentService
	fault  fault
	node   pod // runs the clients that need no browser
	orders []*order

	calls      providerCalls // first call of each order
	background sync.WaitGroup
	timeout    context.Context // context of the first requests in the gateways
	timeOut    context.CancelFunc
}

func startFaultyService(t *testing.T, db string, node pod, f fault) *faultyService {
	s := &faultyService{paymentService: startPaymentService(t, db, "-delay=1s"), fault: f, node: node}
	s.timeout, s.timeOut = context.WithCancel(t.Context())
	for i, r := range reactions {
		for _, action := range []string{"pay", "refund"} {
			o := &order{id: fmt.Sprint(action, i), action: action, reaction: r, service: s}
			s.orders = append(s.orders, o)
			_, err := s.pool.Exec(t.Context(), "INSERT INTO orders (id, cents) VALUES ($1, 100)", o.id)
			require.NoError(t, err)
		}
	}
	return s
}

// payForRefunds pays the orders that the test refunds.
func (s *faultyService) payForRefunds(t *testing.T) {
	card := "good"
	if s.fault.declinesRefunds() {
		card = "disputed"
	}

	var payers []form
	for _, o := range s.orders {
		if o.action == "refund" {
			payer := s.newClient("ann", "http://"+s.pods[1].addr+"/orders/"+o.id+"/pay")
			payer.click(t, card)
			payers = append(payers, payer)
		}
	}

	for _, payer := range payers {
		require.Equal(t, paid, payer.result(t))
	}
}

// openForms gives each order a form behind its own gateway.
func (s *faultyService) openForms(t *testing.T, browser context.Context) {
	for _, o := range s.orders {
		o.outage.Store(int32(o.reaction.outage))
		gateway := serve(t, o).URL
		if o.reaction.inBrowser && o.action == "pay" {
			o.form = openPage(t, browser, gateway+"/?order="+o.id)
		} else {
			o.form = s.newClient("ann", gateway+"/orders/"+o.route())
		}
	}
}

// An order is one case of the ledger test.
type order struct {
	id, action string
	reaction   reaction
	service    *faultyService
	form       form // form of the first click

	posted atomic.Bool  // whether the gateway has received a POST
	outage atomic.Int32 // see reaction
}

func (o *order) name() string  { return o.action + ": " + o.reaction.name }
func (o *order) route() string { return o.id + "/" + o.action }
func (o *order) endOutage()    { o.outage.Store(0) }

// ServeHTTP is the gateway of the order's form. The first POST goes to the first pod, and all
// other requests go to the second.
func (o *order) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s := o.service
	if r.Method != http.MethodPost {
		proxyTo(s.pods[1]).ServeHTTP(w, r)
		return
	}

	isRetry, outage := o.posted.Swap(true), int(o.outage.Load())
	switch {
	case !isRetry:
		proxy := proxyTo(s.pods[0])
		proxy.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, _ error) {
			if s.timeout.Err() != nil {
				w.WriteHeader(http.StatusGatewayTimeout)
			} else {
				w.WriteHeader(http.StatusBadGateway)
			}
		}
		proxy.ServeHTTP(w, r.WithContext(s.timeout))
	case outage != 0:
		w.WriteHeader(outage)
	default:
		proxyTo(s.pods[1]).ServeHTTP(w, r)
	}
}

// An outcome is the state of the order in a response, or its error message.
type outcome string

const (
	paid              outcome = "paid"
	alreadyPaid       outcome = "already paid"
	declined          outcome = "the card was declined"
	challenged        outcome = "challenge"
	processing        outcome = "processing"
	otherIsProcessing outcome = "another payment is being processed"
	refunded          outcome = "refunded"
	refundDeclined    outcome = "the refund was declined"
)

type outcomes = map[string]outcome

// A form submits a card with the real browser client.
type form interface {
	click(t *testing.T, card string)
	// result waits for the outcome of the latest click.
	result(t *testing.T) outcome
	// reload ends the form's request, and discards its Idempotency-Key.
	reload(t *testing.T)
}

// A nodeClient is a form whose client runs in testdata/clients.mjs.
type nodeClient struct {
	url     string
	answers chan sitetest.Answer
}

func (s *faultyService) newClient(user, target string) form {
	query := url.Values{"name": {rand.Text()}, "user": {user}, "url": {target}}
	return nodeClient{"http://" + s.node.addr + "/?" + query.Encode(), make(chan sitetest.Answer, 1)}
}

func (c nodeClient) click(_ *testing.T, card string) {
	go func() { c.answers <- sitetest.Post(&http.Client{Timeout: 3 * time.Minute}, c.url+"&card="+card) }()
}

func (c nodeClient) result(t *testing.T) outcome {
	a := <-c.answers
	require.NoError(t, a.Err)
	return outcome(a.Text)
}

func (c nodeClient) reload(t *testing.T) {
	require.NoError(t, sitetest.Post(http.DefaultClient, c.url, sitetest.Method(http.MethodDelete)).Err)
	c.result(t)
}

// A page is the service's page in a window of Chromium.
type page struct{ ctx context.Context }

func openPage(t *testing.T, browser context.Context, url string) page {
	ctx, cancel := chromedp.NewContext(browser)
	t.Cleanup(cancel)
	tab{t, ctx}.do(chromedp.Navigate(url))
	p := page{ctx}
	p.result(t)
	return p
}

func (p page) reload(t *testing.T) {
	tab{t, p.ctx}.do(chromedp.Reload())
	p.result(t)
}

func (p page) click(t *testing.T, card string) { tab{t, p.ctx}.payWith(card) }

func (p page) result(t *testing.T) outcome {
	// chromium.Poll needs animation frames, which a hidden window lacks.
	const finalText = `new Promise((resolve) => {
		const check = () => {
			const text = document.querySelector("#status").textContent.replace(/.*…/, "");
			if (text) resolve(text);
		};
		new MutationObserver(check).observe(document, { childList: true, subtree: true });
		check();
	})`
	text, err := chromedp.Run(p.ctx, chromedp.Evaluate[string](finalText, chromedp.EvalAwaitPromise))
	require.NoError(t, err)
	switch text {
	case "Paid.":
		return paid
	case "This order is already paid.":
		return alreadyPaid
	}
	return outcome(text)
}
