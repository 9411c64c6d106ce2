package guides_test

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
)

const (
	paymentProgram  = "github.com/reqlock/reqlock/internal/e2e/guides/payments"
	providerProgram = "github.com/reqlock/reqlock/examples/fakeprovider"
	webhookSecret   = "whsec_ZGVtby1zZWNyZXQ="
)

// A paymentService consists of two pods of the payment guide, their database and their provider.
// The pods reach the provider through a proxy, in which a test can hold their calls.
type paymentService struct {
	db       string
	pool     *pgxpool.Pool
	pods     []pod
	provider pod

	toHold atomic.Int32 // number of the next calls that the proxy sends to held
	held   chan *providerCall
}

func startPaymentService(t *testing.T, db string, providerFlags ...string) *paymentService {
	pgtest.Exec(t, db, codeBlocks(t, "payments.md", "sql")[0])
	s := &paymentService{db: db, pool: pgtest.Pool(t, db), held: make(chan *providerCall, 100)}
	flags := append([]string{"-listen=127.0.0.1:0", "-delay=0"}, providerFlags...)
	s.provider = startServer(t, exec.Command(proctest.Build(t, providerProgram), flags...))
	proxy := serve(t, http.HandlerFunc(s.forwardToProvider))
	for range 2 {
		s.pods = append(s.pods, startPod(t, proctest.Build(t, paymentProgram),
			"DATABASE_URL="+db, "WEBHOOK_SECRET="+webhookSecret, "PROVIDER_URL="+proxy.URL))
	}
	return s
}

// startServer starts a program that prints its address.
func startServer(t *testing.T, cmd *exec.Cmd) pod {
	process := proctest.Start(t, cmd)
	_, addr, _ := strings.Cut(process.WaitFor("serving on "), "serving on ")
	return pod{process, strings.TrimSpace(addr)}
}

func proxyTo(p pod) *httputil.ReverseProxy {
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: p.addr})
	proxy.Transport = &http.Transport{DisableKeepAlives: true} // On a reused connection, net/http repeats requests.
	proxy.ErrorLog = log.New(io.Discard, "", 0)
	return proxy
}

func (s *paymentService) forwardToProvider(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Connection", "close") // Otherwise the pod's net/http would hide a lost reply.
	if s.toHold.Add(-1) < 0 {
		proxyTo(s.provider).ServeHTTP(w, r)
		return
	}
	body, _ := io.ReadAll(r.Body)
	call := &providerCall{provider: s.provider, request: r.Clone(context.Background()), reply: make(chan int, 1)}
	call.request.Body = io.NopCloser(bytes.NewReader(body))
	s.held <- call
	select {
	case status := <-call.reply:
		if status == lost {
			panic(http.ErrAbortHandler)
		}
		w.WriteHeader(status)
	case <-r.Context().Done():
	}
}

// A providerCall has left a pod, but has not reached the provider.
type providerCall struct {
	provider pod
	request  *http.Request
	status   int      // status from the provider, after deliver
	reply    chan int // status for the pod, or lost
}

const lost = 0

type providerCalls []*providerCall

// hold returns the next n calls, which start must cause.
func (s *paymentService) hold(t *testing.T, n int, start func()) (calls providerCalls) {
	t.Helper()
	s.toHold.Store(int32(n))
	start()
	for range n {
		select {
		case call := <-s.held:
			calls = append(calls, call)
		case <-time.After(time.Minute):
			t.Fatal("the provider was not called")
		}
	}
	return calls
}

// deliver returns when the provider has processed the calls.
func (calls providerCalls) deliver() providerCalls {
	var deliveries sync.WaitGroup
	for _, call := range calls {
		deliveries.Go(func() {
			w := httptest.NewRecorder()
			proxyTo(call.provider).ServeHTTP(w, call.request)
			call.status = w.Code
		})
	}
	deliveries.Wait()
	return calls
}

func (calls providerCalls) reply() {
	for _, call := range calls {
		call.reply <- call.status
	}
}

func (calls providerCalls) replyWith(status int) {
	for _, call := range calls {
		call.reply <- status
	}
}

// ledger returns the provider's "charges" or "refunds" for an order.
func (s *paymentService) ledger(t *testing.T, kind, order string) (entries []url.Values) {
	t.Helper()
	require.NoError(t, json.NewDecoder(s.provider.send(t, "", "GET /"+kind+"?order="+order, "").Body).Decode(&entries))
	return entries
}

// chargedCards returns the card of each charge for an order.
func (s *paymentService) chargedCards(t *testing.T, order string) (cards []string) {
	t.Helper()
	for _, charge := range s.ledger(t, "charges", order) {
		cards = append(cards, charge.Get("card"))
	}
	return cards
}

// posts returns the number of calls that have asked the provider for a charge or a refund.
func (s *paymentService) posts() int { return strings.Count(s.provider.Output(), "POST /") }

func (s *paymentService) count(t *testing.T, from string) (n int) {
	t.Helper()
	require.NoError(t, s.pool.QueryRow(t.Context(), "SELECT count(*) FROM "+from).Scan(&n))
	return n
}

// post sends Ann's form to a route such as "42/pay".
func (p pod) post(t *testing.T, route, idempotencyKey, card string) *http.Response {
	t.Helper()
	return p.send(t, "ann", "POST /orders/"+route, "card="+card,
		"Idempotency-Key", idempotencyKey, "Content-Type", "application/x-www-form-urlencoded")
}

// postUntil repeats a request until it gets one of the statuses.
func (p pod) postUntil(t *testing.T, route, idempotencyKey, card string, statuses ...int) {
	t.Helper()
	waitUntil(t, func() bool { return slices.Contains(statuses, p.post(t, route, idempotencyKey, card).StatusCode) })
}

// waitUntil is like require.Eventually, but the condition can fail the test.
func waitUntil(t *testing.T, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); !condition(); time.Sleep(50 * time.Millisecond) {
		require.True(t, time.Now().Before(deadline), "the condition is still false")
	}
}
