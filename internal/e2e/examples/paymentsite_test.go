package examples_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os/exec"
	"regexp"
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
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

const (
	providerProgram = "github.com/reqlock/reqlock/examples/fakeprovider"
	webhookSecret   = "whsec_demo"
)

// A paymentService consists of two pods of examples/payments, their database and their provider.
// The pods reach the provider through a proxy, in which a test can hold their calls.
type paymentService struct {
	db       string
	pool     *pgxpool.Pool
	pods     []pod
	podEnv   []string
	provider pod

	webhooksTo   atomic.Pointer[pod] // receiver of the provider's events; without one, they are lost
	providerDown atomic.Bool         // whether every call gets 503
	forwarding   sync.RWMutex        // read-locked by each call that the provider is serving
	held         chan *providerCall

	mu       sync.Mutex
	sent     []*providerCall // all calls of the pods
	toHold   int             // number of the next calls to holdPath that the proxy sends to held
	holdPath *regexp.Regexp
	lostKeys map[string]bool // Idempotency-Keys whose reply was lost; the SDK's retries are also lost
}

func startPaymentService(t *testing.T, db string, providerFlags ...string) *paymentService {
	pgtest.Exec(t, db, read(t, examplePath("payments", "schema.sql")))
	s := &paymentService{db: db, pool: pgtest.Pool(t, db), held: make(chan *providerCall, 100), lostKeys: map[string]bool{}}

	webhooks := serve(t, http.HandlerFunc(s.forwardWebhook))
	flags := append([]string{"-listen=127.0.0.1:0", "-delay=0", "-webhook=" + webhooks.URL + "/webhooks"}, providerFlags...)
	provider := exec.Command(proctest.Build(t, providerProgram), flags...)
	provider.Env = []string{"WEBHOOK_SECRET=" + webhookSecret}
	s.provider = startServer(t, provider)

	proxy := serve(t, http.HandlerFunc(s.forwardToProvider))
	s.podEnv = []string{"DATABASE_URL=" + db, "WEBHOOK_SECRET=" + webhookSecret, "PROVIDER_URL=" + proxy.URL, "PROVIDER_KEY=sk_test_123"}
	for range 2 {
		s.pods = append(s.pods, startPod(t, buildExample(t, "payments"), s.podEnv...))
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
	proxy.Transport = sitetest.BufferRequests(&http.Transport{DisableKeepAlives: true}) // On a reused connection, net/http repeats requests.
	proxy.ErrorLog = log.New(io.Discard, "", 0)
	return proxy
}

func (s *paymentService) forwardWebhook(w http.ResponseWriter, r *http.Request) {
	if receiver := s.webhooksTo.Load(); receiver != nil {
		proxyTo(*receiver).ServeHTTP(w, r)
	}
}

func (s *paymentService) forwardToProvider(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	call := &providerCall{service: s, request: r.Clone(context.Background()), body: body, reply: make(chan *httptest.ResponseRecorder, 1)}
	switch isHeld, isLost := s.register(call); {
	case isLost:
		call.reply <- nil
	case isHeld:
		s.held <- call
	default:
		s.forwardUnlessDown(call)
	}

	select {
	case reply := <-call.reply:
		if reply == nil {
			panic(http.ErrAbortHandler)
		}
		maps.Copy(w.Header(), reply.Header())
		w.WriteHeader(reply.Code)
		_, _ = reply.Body.WriteTo(w)
	case <-r.Context().Done():
	}
}

func (s *paymentService) forwardUnlessDown(call *providerCall) {
	s.forwarding.RLock()
	defer s.forwarding.RUnlock()
	if s.providerDown.Load() {
		providerCalls{call}.fail(http.StatusServiceUnavailable, "")
		return
	}
	providerCalls{call}.deliver().reply()
}

// takeProviderDown first waits for the forwarded calls, so that none of them can see a later change.
func (s *paymentService) takeProviderDown() {
	s.forwarding.Lock()
	defer s.forwarding.Unlock()
	s.providerDown.Store(true)
}

func (s *paymentService) register(call *providerCall) (isHeld, isLost bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sent = append(s.sent, call)
	isHeld = s.toHold > 0 && s.holdPath.MatchString(call.request.URL.Path)
	if isHeld {
		s.toHold--
	}
	return isHeld, s.lostKeys[call.request.Header.Get("Idempotency-Key")]
}

func (s *paymentService) sentCalls() providerCalls {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.sent)
}

// A providerCall has left a pod, but has not reached the provider.
type providerCall struct {
	service *paymentService
	request *http.Request
	body    []byte
	result  *httptest.ResponseRecorder      // response of the provider, after deliver
	reply   chan *httptest.ResponseRecorder // response for the pod; nil closes the connection
}

func (call *providerCall) sendTo(server pod) *httptest.ResponseRecorder {
	w, r := httptest.NewRecorder(), call.request.Clone(context.Background())
	r.Body = io.NopCloser(bytes.NewReader(call.body))
	proxyTo(server).ServeHTTP(w, r)
	return w
}

type providerCalls []*providerCall

// These match the paths of calls to the provider.
var (
	movesMoney    = regexp.MustCompile(`/(confirm|refunds)$`)
	createsIntent = regexp.MustCompile(`/payment_intents$`)
	readsIntent   = regexp.MustCompile(`/payment_intents/\w+$`)
)

// hold returns the next n calls to path, which start must cause.
func (s *paymentService) hold(t *testing.T, n int, path *regexp.Regexp, start func()) (calls providerCalls) {
	t.Helper()
	s.mu.Lock()
	s.toHold, s.holdPath = n, path
	s.mu.Unlock()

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
		deliveries.Go(func() { call.result = call.sendTo(call.service.provider) })
	}
	deliveries.Wait()
	return calls
}

func (calls providerCalls) reply() {
	for _, call := range calls {
		call.reply <- call.result
	}
}

func (calls providerCalls) loseReply() {
	for _, call := range calls {
		call.service.mu.Lock()
		call.service.lostKeys[call.request.Header.Get("Idempotency-Key")] = true
		call.service.mu.Unlock()
		call.reply <- nil
	}
}

// fail replies with an error in Stripe's format.
func (calls providerCalls) fail(status int, code string) {
	calls.replyWith(status, fmt.Sprintf(`{"error":{"code":%q}}`, code))
}

func (calls providerCalls) replyWith(status int, body string) {
	for _, call := range calls {
		call.reply <- &httptest.ResponseRecorder{Code: status, Body: bytes.NewBufferString(body)}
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

// posts returns the number of POST requests that have reached the provider.
func (s *paymentService) posts() int { return strings.Count(s.provider.Output(), "POST /") }

func (s *paymentService) count(t *testing.T, from string) (n int) {
	t.Helper()
	require.NoError(t, s.pool.QueryRow(t.Context(), "SELECT count(*) FROM "+from).Scan(&n))
	return n
}

func (s *paymentService) isPaid(t *testing.T, order string) (paid bool) {
	t.Helper()
	require.NoError(t, s.pool.QueryRow(t.Context(), "SELECT paid FROM orders WHERE id = $1", order).Scan(&paid))
	return paid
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
