package guides_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"net/http"
	"net/url"
	"os/exec"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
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

func startFaultyService(t *testing.T, db string, f fault) *faultyService {
	s := &faultyService{paymentService: startPaymentService(t, db, "-delay=1s"), fault: f}
	s.node = startServer(t, exec.Command(testkit.Program(t, "node", "apt-get install nodejs"), "testdata/clients.mjs"))
	s.timeout, s.timeOut = context.WithCancel(t.Context())
	for i, r := range reactions {
		unpaid := &order{id: fmt.Sprint("unpaid", i), action: "pay", reaction: r, service: s}
		paid := &order{id: fmt.Sprint("paid", i), action: "refund", reaction: r, service: s}
		s.orders = append(s.orders, unpaid, paid)
		_, err := s.pool.Exec(t.Context(), "INSERT INTO orders VALUES ($1, 100, NULL), ($2, 100, 'earlier')", unpaid.id, paid.id)
		require.NoError(t, err)
		s.background.Go(func() {
			assert.NoError(t, sitetest.Post(http.DefaultClient, "http://"+s.provider.addr+"/charges?order="+paid.id+"&card="+f.card).Err)
		})
	}
	return s
}

// openForms gives each order a form behind its own gateway, and waits for the charges of the paid orders.
func (s *faultyService) openForms(t *testing.T, browser context.Context) {
	for _, o := range s.orders {
		o.outage.Store(int32(o.reaction.outage))
		gateway := serve(t, o).URL
		if o.reaction.inBrowser {
			o.form = openPage(t, browser, gateway)
		} else {
			o.form = s.newClient("ann", gateway)
		}
	}
	s.background.Wait()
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

// ServeHTTP is the gateway of the order's form. It sends each POST to the order's route. The first
// POST goes to the first pod, and all other requests go to the second.
func (o *order) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s := o.service
	if r.Method != http.MethodPost {
		proxyTo(s.pods[1]).ServeHTTP(w, r)
		return
	}
	r.URL.Path = "/orders/" + o.route()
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

// A form submits a card with the real browser client.
type form interface {
	click(t *testing.T, card string)
	// result waits for the text that the form shows after the latest click.
	result(t *testing.T) string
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

func (c nodeClient) result(t *testing.T) string {
	a := <-c.answers
	require.NoError(t, a.Err)
	return a.Text
}

// A page is the guide's form in a window of Chromium.
type page struct{ ctx context.Context }

func openPage(t *testing.T, browser context.Context, url string) page {
	ctx, cancel := chromedp.NewContext(browser)
	t.Cleanup(cancel)
	tab{t, ctx}.do(chromedp.Navigate(url))
	return page{ctx}
}

func (p page) reload(t *testing.T) { tab{t, p.ctx}.do(chromedp.Reload()) }

func (p page) click(t *testing.T, card string) {
	tab{t, p.ctx}.run(fmt.Sprintf(`document.forms[0].card.value = %q; document.forms[0].requestSubmit()`, card))
}

func (p page) result(t *testing.T) string {
	const finalText = `document.querySelector("p").textContent.replace("Paying…", "")`
	text, err := chromedp.Run(p.ctx, chromedp.Poll[string](finalText, chromedp.WithPollingMutation(), chromedp.WithPollingTimeout(0)))
	require.NoError(t, err)
	return text
}
