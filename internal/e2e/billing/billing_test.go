package billing

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
)

var (
	account = quota.Account{Scope: "user", Subject: "ann"}
	history = strings.Repeat(english, 20) // text that the handler adds to the client's message
)

// A service is a chat back end whose pods share a Redis and a provider.
type service struct {
	t        *testing.T
	sdk      string
	provider provider
	ask      askFunc
	redis    *redistest.Server
	limit    quota.Limit
	budget   *quota.Budget // budget of the latest pod
	seen     guardtest.Events
}

func eachSDK(t *testing.T, limit quota.Micros, test func(*testing.T, *service)) {
	for name, connect := range sdks {
		t.Run(name, func(t *testing.T) {
			s := &service{t: t, sdk: name, redis: redistest.Start(t), limit: quota.Cost(limit, quota.PerMonth(nil))}
			server := sitetest.Serve(t, &s.provider, false)
			s.ask = connect(t, server.URL, &http.Client{Transport: quota.Transport(server.Client().Transport)})
			test(t, s)
		})
	}
}

func (s *service) newGuard(opts ...quota.Option) *middleware.Guard {
	locks, user := sitetest.OpenLocks(s.t, s.redis), keyfuncs.Const(account.Subject)
	scope := quota.Scope{Name: account.Scope, Subject: user, Limits: func(*http.Request) []quota.Limit { return []quota.Limit{s.limit} }}
	var err error
	s.budget, err = quota.For(locks, []quota.Scope{scope}, append(opts, quota.WithTransport(),
		quota.WithPrices(func(model string) (quota.Price, bool) {
			price, ok := prices[model]
			return price, ok
		}))...)
	require.NoError(s.t, err)

	guard, err := preset.Chat(locks, preset.ChatConfig{User: user, Session: keyfuncs.Header("X-Chat")},
		middleware.WithQuota(s.budget), middleware.WithObserver(s.seen.Observe))
	require.NoError(s.t, err)
	return guard
}

func (s *service) newPod(handler http.HandlerFunc, opts ...quota.Option) *httptest.Server {
	guard, mux := s.newGuard(opts...), http.NewServeMux()
	mux.Handle("POST /", httplock.Wrap(guard)(handler))
	mux.HandleFunc("GET /stream", guard.Resume)
	mux.HandleFunc("POST /stop", guard.Stop)
	return sitetest.Serve(s.t, mux, false)
}

func sendMessage(pod *httptest.Server, chat string, changes ...sitetest.Change) sitetest.Answer {
	return sitetest.Post(pod.Client(), pod.URL+"/", append(changes, sitetest.Set("X-Chat", chat), sitetest.Body(`{"text":"Hi"}`))...)
}

func (s *service) used() int64 {
	balance, err := s.budget.Balance(s.t.Context(), account, s.limit)
	require.NoError(s.t, err)
	return balance.Used
}

// streamTo returns a modelCall whose answer goes to w as the application's own events.
func streamTo(w http.ResponseWriter) modelCall {
	return modelCall{"large", history, 100, func(text string) {
		w.Header().Set("Content-Type", "text/event-stream")
		fmt.Fprintf(w, "data: %q\n\n", text)
		w.(http.Flusher).Flush()
	}}
}

func TestBalanceEqualsTheBill(t *testing.T) {
	eachSDK(t, 1e9, func(t *testing.T, s *service) {
		plain, streamed := modelCall{"large", history, 70, nil}, modelCall{"small", english, 33, func(string) {}}
		check := func(name string, calls int64) {
			assert.Equal(t, calls, s.provider.calls.Swap(0), name)
			assert.Equal(t, s.provider.bill.Load(), s.used(), name)
		}

		var detached context.Context
		for name, tt := range map[string]struct {
			calls int64
			run   func(context.Context) error
		}{
			"plain":    {1, func(ctx context.Context) error { return s.ask(ctx, plain) }},
			"streamed": {1, func(ctx context.Context) error { return s.ask(ctx, streamed) }},
			"large": {1, func(ctx context.Context) error {
				return s.ask(ctx, modelCall{"small", strings.Repeat(history, 220), 5, func(string) {}})
			}},
			"two models": {3, func(ctx context.Context) error {
				return errors.Join(s.ask(ctx, plain), s.ask(ctx, streamed), s.ask(ctx, plain))
			}},
			"retried": {3, func(ctx context.Context) error {
				s.provider.failures.Store(2)
				return s.ask(ctx, streamed)
			}},
			"concurrent": {8, func(ctx context.Context) error {
				detached = context.WithoutCancel(ctx)
				g, ctx := errgroup.WithContext(ctx)
				for range 4 {
					g.Go(func() error { return s.ask(ctx, plain) })
					g.Go(func() error { return s.ask(ctx, streamed) })
				}
				return g.Wait()
			}},
		} {
			pod := s.newPod(func(_ http.ResponseWriter, r *http.Request) { assert.NoError(t, tt.run(r.Context()), name) })
			require.Equal(t, http.StatusOK, sendMessage(pod, name).StatusCode)
			check(name, tt.calls)
		}

		require.NoError(t, s.ask(detached, streamed))
		check("after the handler", 1)

		job, err := s.budget.ReserveJob(t.Context(), quota.Job{Limits: map[quota.Account][]quota.Limit{account: {s.limit}}})
		require.NoError(t, err)
		require.NoError(t, s.ask(quota.NewContext(t.Context(), job), plain))
		require.NoError(t, job.Settle(t.Context(), 0))
		check("job", 1)
		assert.Empty(t, s.seen.Problems())
	})
}

func TestStoppedCallIsChargedNearTheBillOrWarns(t *testing.T) {
	eachSDK(t, 1e9, func(t *testing.T, s *service) {
		const stopAfter = 60
		s.provider.stopAfter.Store(stopAfter)

		for _, tt := range []struct {
			prompt, problem string
			except          []string // the SDKs for which the problem does not exist
		}{
			{prompt: "Hi"},
			{prompt: english},
			{prompt: history},
			{strings.Repeat(history, 50), "quota/cache_unknown", []string{"Anthropic"}},
			{storedPrefix, "quota/stored_history", []string{"OpenAI", "Anthropic", "Google"}},
		} {
			arrived, tokens, prompt := make(chan struct{}), 0, tt.prompt
			var estimated atomic.Bool
			ledger := quota.WithCharge(func(_ context.Context, c quota.Call) quota.Micros {
				estimated.Store(c.Estimated)
				return c.Cost
			})
			pod := s.newPod(func(w http.ResponseWriter, r *http.Request) {
				_ = s.ask(r.Context(), modelCall{"large", prompt, 4000, func(text string) {
					streamTo(w).onToken(text)
					if tokens++; tokens == stopAfter {
						close(arrived)
					}
				}})
			}, ledger)

			usedBefore, problemsBefore := s.used(), s.seen.Problems()
			var client sync.WaitGroup
			client.Go(func() { sendMessage(pod, "1") })
			select {
			case <-arrived:
			case <-time.After(time.Minute):
				require.Fail(t, "the tokens did not arrive")
			}

			require.Contains(t, sendMessage(pod, "1", sitetest.Path("/stop")).Text, "true")
			client.Wait()

			bill, discount, used := s.provider.bill.Swap(0), s.provider.discount.Swap(0), s.used()-usedBefore
			problem := strings.TrimSpace(strings.TrimPrefix(s.seen.Problems(), problemsBefore))
			t.Logf("prompt of %d bytes: billed %d, charged %d", len(prompt), bill, used)
			assert.True(t, estimated.Load())
			if tt.problem != "" && !slices.Contains(tt.except, s.sdk) {
				assert.Equal(t, tt.problem, problem)
				continue
			}
			if s.sdk != "Anthropic" { // Only Anthropic reports the cached share before the answer.
				bill += discount
			}
			assert.InEpsilon(t, bill, used, 0.2)
			assert.Empty(t, problem)
		}
	})
}

func TestEndlessLoopsEndAtTheLimit(t *testing.T) {
	const limit = 100_000
	exact := quota.WithEstimate(func(_ *http.Request, body []byte) (e quota.Estimate) {
		e.Prompt, e.Completion = measure(body)
		return e
	})

	eachSDK(t, limit, func(t *testing.T, s *service) {
		loop := func(w http.ResponseWriter, r *http.Request) {
			q := streamTo(w)
			if r.Header.Get("X-Chat")[0] == 'p' {
				q.onToken = nil
			}
			for s.ask(r.Context(), q) == nil {
			}
			if q.onToken == nil {
				http.Error(w, "the model failed", http.StatusBadGateway)
			}
		}
		pods := []*httptest.Server{s.newPod(loop, exact), s.newPod(loop, exact), s.newPod(loop, exact)}

		var clients sync.WaitGroup
		for i, pod := range pods {
			for _, kind := range []string{"plain", "streamed"} {
				// If other loops still hold reservations, the rejection is only temporary.
				clients.Go(func() {
					assert.Regexp(t, `"code":"(insufficient_quota|rate_limit_exceeded)"`, sendMessage(pod, fmt.Sprint(kind, i)).Text)
				})
			}
		}
		clients.Wait()

		for _, chat := range []string{"streamed", "plain"} {
			assert.Contains(t, sendMessage(pods[0], chat).Text, `"code":"insufficient_quota"`)
		}

		assert.Equal(t, s.provider.bill.Load(), s.used())
		assert.LessOrEqual(t, s.used(), int64(limit))
		assert.Greater(t, s.used(), int64(limit*9/10))
	})
}

func TestGinClientGetsTheDenial(t *testing.T) {
	gin.SetMode(gin.TestMode)
	eachSDK(t, 10_000, func(t *testing.T, s *service) {
		for name, fail := range map[string]func(*gin.Context, error){
			"JSON":           func(c *gin.Context, err error) { c.JSON(500, gin.H{"secret": err.Error()}) },
			"Status":         func(c *gin.Context, _ error) { c.Status(500) },
			"Abort":          func(c *gin.Context, _ error) { c.AbortWithStatus(500) },
			"AbortWithError": func(c *gin.Context, err error) { _ = c.AbortWithError(500, err) },
			"Error":          func(c *gin.Context, err error) { _ = c.Error(err) },
		} {
			router := gin.New()
			router.POST("/", ginlock.Wrap(s.newGuard()), func(c *gin.Context) {
				var err error
				for err == nil {
					err = s.ask(c.Request.Context(), modelCall{"large", history, 10, nil})
				}
				assert.ErrorContains(t, err, "insufficient_quota")
				fail(c, err)
			})

			start := time.Now()
			a := sendMessage(sitetest.Serve(t, router, false), name, sitetest.Set("Idempotency-Key", "1"))
			assert.Less(t, time.Since(start), 3*time.Second, "%s: the SDK must not back off", name)
			assert.Equal(t, http.StatusTooManyRequests, a.StatusCode, name)
			assert.Contains(t, a.Text, `"code":"insufficient_quota"`, name)
			assert.NotContains(t, a.Text, "secret", name)
		}

		assert.Equal(t, s.provider.bill.Load(), s.used())
	})
}

func TestSharedAnswersCostNothing(t *testing.T) {
	eachSDK(t, 1e9, func(t *testing.T, s *service) {
		hold, message := make(chan struct{}), sitetest.Set("Idempotency-Key", "1")
		release := sync.OnceFunc(func() { close(hold) })
		defer release()
		s.provider.hold.Store(&hold)
		handler := func(w http.ResponseWriter, r *http.Request) {
			q := streamTo(w)
			q.onToken("start")
			assert.NoError(t, s.ask(r.Context(), q))
		}
		first, second := s.newPod(handler), s.newPod(handler)

		// open returns when the response has started.
		open := func(pod *httptest.Server, method, path string, change sitetest.Change) *http.Response {
			r, err := http.NewRequestWithContext(t.Context(), method, pod.URL+path, nil)
			require.NoError(t, err)
			r.Header.Set("X-Chat", "1")
			change(r)
			response, err := pod.Client().Do(r)
			require.NoError(t, err)
			return response
		}

		leader, joined := open(first, http.MethodPost, "/", message), open(second, http.MethodPost, "/", message)
		resumed := open(second, http.MethodGet, "/stream", func(*http.Request) {})

		release()
		want := sitetest.Read(leader, nil).Text
		require.Equal(t, 101, strings.Count(want, "data:"))
		for _, response := range []*http.Response{joined, resumed, open(second, http.MethodPost, "/", message)} {
			assert.Equal(t, 101, strings.Count(sitetest.Read(response, nil).Text, "data:"))
		}

		assert.EqualValues(t, 1, s.provider.calls.Load())
		assert.Equal(t, s.provider.bill.Load(), s.used())
		assert.Len(t, guardtest.Of[lock.Reserved](&s.seen), 1)
	})
}
