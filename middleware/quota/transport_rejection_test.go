package quota_test

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/replay"
)

func TestCallRejectedByTheOuterBudgetCostsTheInnerBudgetNothing(t *testing.T) {
	p := newProvider(t, said("2"))
	inner, outer := transportBudget(t, memlock.New(), plenty), transportBudget(t, memlock.New(), quota.Cost(155, month))
	s := serve(t, setup{budget: inner, outside: httplock.New(memlock.New(), keyfuncs.Path, middleware.WithQuota(outer)),
		handler: func(_ http.ResponseWriter, r *http.Request) { p.call(r.Context(), streamRequest) }})
	requireDenied(t, s.get(), middleware.InsufficientQuota)
	require.EqualValues(t, 1, s.runs.Load(), "handler runs")
	assert.Zero(t, used(t, inner, userAccount, plenty), "micros that the inner Budget has reserved or charged")
}

func TestRejectedCallIsReportedToTheClient(t *testing.T) {
	const denial, event = `"reason":"insufficient_quota"`, "event: error\ndata: {"
	fails := func(w http.ResponseWriter) { http.Error(w, "secret", http.StatusBadGateway) }
	nothing := func(http.ResponseWriter) {}

	anthropicEnd := func(reason string) string {
		return `data: {"type":"message_start","message":{"usage":{"input_tokens":1}}}` + "\n\n" +
			`data: {"type":"message_delta","delta":{"stop_reason":"` + reason + `"}}` + "\n\n" + `data: {"type":"message_stop"}` + "\n\n"
	}
	geminiEnd := func(part string) string {
		return `data: {"candidates":[{"content":{"parts":[{` + part + `}]},"finishReason":"STOP"}]}` + "\n\n"
	}
	responseEnd := func(item string) string {
		return `data: {"type":"response.output_item.done","item":{"type":"` + item + `"}}` + "\n\n" + `data: {"type":"response.completed"}` + "\n\n"
	}
	interactionEnd := func(status string) string {
		return `data: {"event_type":"interaction.completed","interaction":{"status":"` + status + `"}}` + "\n\n"
	}

	for _, tt := range []struct {
		name, model, before string
		after               func(http.ResponseWriter)
		status              int
		has                 []string
	}{
		{"server error", "std", "", fails, 429, []string{denial}},
		{"no response", "std", "", nothing, 429, []string{denial}},
		{"no price", "new", "", fails, 400, []string{`"reason":"unknown_model"`}},
		{"stream", "std", hi, nothing, 200, []string{event, denial}},
		{"stream between two rounds", "std", hi + stop, nothing, 200, []string{event, denial}},
		{"own events", "std", "data: hi\n\n", nothing, 200, []string{event, denial}},
		{"server error in a stream", "std", "data: hi\n\n", func(w http.ResponseWriter) { http.Error(w, "failed", 500) }, 200, []string{"\n\n" + event}},
		{"aborted stream", "std", hi, func(http.ResponseWriter) { panic(http.ErrAbortHandler) }, 200, []string{event, denial}},
		{"handler continues", "std", hi, func(w http.ResponseWriter) { events(w, stop) }, 200, nil},
		{"answer had ended", "std", hi + stop + done, nothing, 200, nil},
		{"Anthropic's answer had ended", "std", anthropicEnd("end_turn"), nothing, 200, nil},
		{"Anthropic waits for a tool", "std", anthropicEnd("tool_use"), nothing, 200, []string{event, denial}},
		{"Gemini's answer had ended", "std", geminiEnd(`"text":"Hi"`), nothing, 200, nil},
		{"Gemini waits for a tool", "std", geminiEnd(`"functionCall":{"name":"f"}`), nothing, 200, []string{`data: {"error":{"code":429`}},
		{"response had ended", "std", responseEnd("message"), nothing, 200, nil},
		{"response waits for a tool", "std", responseEnd("function_call"), nothing, 200, []string{denial}},
		{"interaction had ended", "std", interactionEnd("completed"), nothing, 200, nil},
		{"interaction waits for a tool", "std", interactionEnd("requires_action"), nothing, 200, []string{`{"event_type":"error","error":{"code":"insufficient_quota"`}},
		{"handler's own rejection", "std", "", func(w http.ResponseWriter) { w.WriteHeader(402) }, 402, nil},
	} {
		for _, nested := range []bool{false, true} {
			p := newProvider(t, said("2"))
			handler := http.Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if tt.before != "" {
					events(w, tt.before)
				}
				assert.Equal(t, "false", p.call(r.Context(), modelRequest(tt.model, `"max_tokens":10,`)).Header.Get("X-Should-Retry"))
				tt.after(w)
			}))
			if nested {
				handler = httplock.New(memlock.New(), keyfuncs.Path)(handler)
			}
			s := serve(t, setup{budget: transportBudget(t, memlock.New(), quota.Cost(155, month)), handler: handler.ServeHTTP})

			a := s.send()
			assert.Equal(t, tt.status, a.StatusCode, tt.name)
			for _, text := range tt.has {
				assert.Equal(t, 1, strings.Count(a.Text, text), "%s: %s", tt.name, a.Text)
			}
			assert.Equal(t, tt.has != nil, strings.Contains(a.Text, "error"), tt.name)
			assert.NotContains(t, a.Text, "secret", tt.name)
			assert.Zero(t, p.calls.Load(), tt.name)
			assert.Empty(t, s.seen.Problems(), tt.name)
		}
	}
}

func TestHandlerKeepsItsResponseAfterACheaperCall(t *testing.T) {
	p := newProvider(t, said("2"))
	s := serve(t, setup{budget: transportBudget(t, memlock.New(), quota.Cost(200, month)), handler: func(w http.ResponseWriter, r *http.Request) {
		assert.Equal(t, http.StatusTooManyRequests, p.call(r.Context(), modelRequest("dear", `"max_tokens":10,`)).StatusCode)
		assert.Equal(t, http.StatusOK, p.call(r.Context(), modelRequest("std", `"max_tokens":10,`)).StatusCode)
		http.Error(w, "database error", http.StatusInternalServerError)
	}})
	assert.Equal(t, http.StatusInternalServerError, s.send().StatusCode)
}

// The guard sends no denial to a request whose deadline has passed, so it must not discard the error.
func TestHandlerKeepsItsErrorAfterAnOuterDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		guard := httplock.New(memlock.New(), keyfuncs.Path, middleware.WithQuota(transportBudget(t, memlock.New(), quota.Cost(155, month))))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		w, r := httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, http.MethodPost, "/", nil)
		user("u")(r)

		guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			unreachable := roundTripper(func(*http.Request) (*http.Response, error) { return nil, errors.ErrUnsupported })
			call := sitetest.Read(quota.Transport(unreachable).RoundTrip(exchange{}.newRequest().WithContext(r.Context())))
			require.Contains(t, call.Text, middleware.InsufficientQuota)
			<-r.Context().Done()
			http.Error(w, "timeout", http.StatusGatewayTimeout)
		})).ServeHTTP(w, r)
		require.Equal(t, http.StatusGatewayTimeout, w.Code)
	})
}

func TestAnotherAgentsCallDoesNotHideARejection(t *testing.T) {
	for name, respond := range map[string]http.HandlerFunc{
		"server error": func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "failed", http.StatusBadGateway) },
		"stream":       streams("data: the other agent's half\n\n"),
	} {
		p := newProvider(t, said("2"))
		s := serve(t, setup{
			budget: transportBudget(t, memlock.New(), quota.Cost(200, month)),
			guard:  []middleware.Option{middleware.WithReplay(replay.New(nil, time.Hour))},
			handler: func(w http.ResponseWriter, r *http.Request) {
				var agents sync.WaitGroup
				rejected := make(chan struct{})
				agents.Go(func() {
					defer close(rejected)
					assert.Equal(t, http.StatusTooManyRequests, p.call(r.Context(), modelRequest("dear", `"max_tokens":10,`)).StatusCode)
				})
				agents.Go(func() {
					<-rejected
					assert.Equal(t, http.StatusOK, p.call(r.Context(), modelRequest("std", `"max_tokens":10,`)).StatusCode)
				})
				agents.Wait()
				respond(w, r)
			},
		})

		assert.Contains(t, s.send(set("Idempotency-Key", "k")).Text, `"reason":"insufficient_quota"`, name)
		assert.NotEqual(t, http.StatusOK, s.send(set("Idempotency-Key", "k")).StatusCode, "%s: the retry", name)
	}
}

// eachAdapter runs test with net/http and with gin. serve guards a handler with preset.Chat and b.
func eachAdapter(t *testing.T, test func(t *testing.T, serve func(b *quota.Budget, h http.HandlerFunc) *site)) {
	gin.SetMode(gin.TestMode)
	for name, wrap := range map[string]func(*middleware.Guard, http.HandlerFunc) http.Handler{
		"http": func(g *middleware.Guard, h http.HandlerFunc) http.Handler { return httplock.Wrap(g)(h) },
		"gin": func(g *middleware.Guard, h http.HandlerFunc) http.Handler {
			router := gin.New()
			router.POST("/", ginlock.Wrap(g), gin.WrapF(h))
			return router
		},
	} {
		t.Run(name, func(t *testing.T) {
			test(t, func(b *quota.Budget, h http.HandlerFunc) *site {
				g, err := preset.Chat(memlock.New(), preset.ChatConfig{User: keyfuncs.Header("X-User"), Session: keyfuncs.Path}, middleware.WithQuota(b))
				require.NoError(t, err)
				return &site{t: t, Server: sitetest.Serve(t, wrap(g, h), false)}
			})
		})
	}
}

func TestDenialAfterAChargedCallForbidsARetry(t *testing.T) {
	tokens := quota.Tokens(1000, 25*time.Second) // so that no wait exceeds 59 seconds
	eachAdapter(t, func(t *testing.T, serve func(*quota.Budget, http.HandlerFunc) *site) {
		answers, refuses := newProvider(t, said("2")), newProvider(t, func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(529) })

		for name, tt := range map[string]struct {
			before      func(context.Context)
			shouldRetry string
		}{
			"no call":      {func(context.Context) {}, ""},
			"free call":    {func(ctx context.Context) { refuses.call(ctx, streamRequest) }, ""},
			"charged call": {func(ctx context.Context) { answers.call(ctx, streamRequest) }, "false"},
			"open call":    {func(ctx context.Context) { _, _ = answers.open(ctx, streamRequest) }, "false"},
			"added call": {func(ctx context.Context) {
				reservation, _ := quota.From(ctx)
				assert.NoError(t, reservation.Add("std", quota.Usage{Input: 1}))
			}, "false"},
		} {
			b := transportBudget(t, memlock.New(), tokens)
			job := inJob(t, b, tokens)
			held, err := answers.open(job, modelRequest("std", `"max_tokens":900,`)) // Its reservation makes the rejection temporary.
			require.NoError(t, err)

			a := serve(b, func(w http.ResponseWriter, r *http.Request) {
				tt.before(r.Context())
				answers.call(r.Context(), modelRequest("std", `"max_tokens":950,`))
				http.Error(w, "the model failed", http.StatusInternalServerError)
			}).send(set("Idempotency-Key", "k"))
			require.NoError(t, held.Body.Close())
			require.Equal(t, http.StatusTooManyRequests, a.StatusCode, name)
			assert.Contains(t, a.Text, `"code":"rate_limit_exceeded"`, name)
			assert.Equal(t, tt.shouldRetry, a.Header.Get("X-Should-Retry"), name)
			assert.Equal(t, tt.shouldRetry == "false", a.Header.Get("Retry-After") == "60", name)
		}
	})
}

func TestKeepAliveAfterARejectedCallDoesNotFinishAStream(t *testing.T) {
	const sse, lines, half, halfLine = "text/event-stream", "application/x-ndjson", "data: half\n\n", `{"text":"half"}` + "\n"
	eachAdapter(t, func(t *testing.T, serve func(*quota.Budget, http.HandlerFunc) *site) {
		p := newProvider(t, said("2"))

		for _, tt := range []struct {
			contentType, before, after string
			whole                      bool
		}{
			{sse, half, ": keep-alive\n\n", false},
			{sse, half, ": keep-alive\n", false},
			{sse, half, "\n", false},
			{sse, half, "retry: 1000\ndata:\n\n", false},
			{sse, half, "event: ping\ndata: 1750000000\n\n", false},
			{sse, half, "data: keep-alive\n\n", false},
			{sse, half, stream(`{"type":"heartbeat"}`), false},
			{sse, hi + stop, ": keep-alive\n\n", false},
			{"text/plain", half, ": keep-alive\n\n", false},
			{lines, halfLine, "", false},
			{lines, halfLine, "\n", false},
			{lines, halfLine, `{"type":"ping"}` + "\n", false},
			{sse, half, "data: the end\n\n: keep-alive\n\n", true},
			{sse, half, "event: done\n\n", true},
			{sse, half, "event: done\ndata: {}\n\n", true},
			{sse, half, done, true},
			{"text/plain", half, "data: the end\n\n", true},
			{lines, halfLine, `{"done":true}` + "\n", true},
			{lines, `{"model":"m","response":"hi","done":true}` + "\n", "", true},
			{"application/json", halfLine, "", true},
		} {
			s := serve(transportBudget(t, memlock.New(), quota.Cost(155, month)), func(w http.ResponseWriter, r *http.Request) {
				writes(tt.contentType, tt.before)(w, r)
				w.(http.Flusher).Flush()
				p.call(r.Context(), streamRequest)
				_, _ = io.WriteString(w, tt.after)
			})

			first, retry := s.send(set("Idempotency-Key", "k")), s.send(set("Idempotency-Key", "k"))
			assert.Equal(t, !tt.whole && tt.contentType == sse, strings.Contains(first.Text, `"code":"insufficient_quota"`), "denial: %#v", tt)
			assert.Equal(t, !tt.whole && tt.contentType != sse, first.Err != nil, "abort: %#v", tt)
			assert.Equal(t, tt.whole, retry.Header.Get("Idempotency-Replayed") == "true", "replay: %#v", tt)
			assert.Equal(t, !tt.whole, strings.Contains(retry.Text, `"code":"cut_short"`), "retry: %#v", tt)
		}
	})
}

func TestCostLimitRejectsAModelThatOnlyWithChargePrices(t *testing.T) {
	p, limit := newProvider(t, said("2")), quota.Cost(1000, month)
	perImage := quota.WithCharge(func(context.Context, quota.Call) quota.Micros { return 600 })
	ctx := inJob(t, transportBudget(t, memlock.New(), limit, perImage), limit)
	for _, want := range []int{http.StatusOK, http.StatusOK, http.StatusTooManyRequests} {
		assert.Equal(t, want, p.call(ctx, modelRequest("free", "")).StatusCode)
	}
}

func TestTransportCanUseTheLastMicro(t *testing.T) {
	eachLocker(t, func(t *testing.T, locks lock.Locker) {
		p := newProvider(t, sendsJSON(`{"usage":{"prompt_tokens":2,"completion_tokens":10}}`))
		s := serve(t, setup{budget: transportBudget(t, locks, quota.Cost(156, month)), handler: func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodPost {
				w.WriteHeader(p.call(r.Context(), streamRequest).StatusCode)
			}
		}})

		require.Equal(t, http.StatusOK, s.get().StatusCode)
		requireDenied(t, s.get(body(modelRequest("free", ""))), middleware.InsufficientQuota)
		require.EqualValues(t, 1, s.runs.Load())
		require.Equal(t, http.StatusOK, s.get(withoutBody, path("/v1/models")).StatusCode)
	})
}

// A call reserves only from token and cost limits. It must still be rejected if its request has a
// calendar limit on requests.
func TestOutageRejectsACallOnlyIfItsRequestHasACalendarLimit(t *testing.T) {
	for name, tt := range map[string]struct {
		requests      quota.Limit
		status, calls int
	}{
		"calendar limit": {quota.Requests(5, month), http.StatusServiceUnavailable, 0},
		"sliding window": {quota.Requests(5, time.Hour), http.StatusOK, 1},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				link, tokens, calls := bubble.NewStore(t, bubble.Single).NewLink(), quota.Tokens(1000, time.Hour), 0
				ctx := inJob(t, transportBudget(t, openLinked(t, link), tokens), tt.requests, tokens)
				disconnect(link)

				a := sitetest.Read(quota.Transport(roundTripper(func(*http.Request) (*http.Response, error) {
					calls++
					return &http.Response{StatusCode: http.StatusOK, Header: http.Header{}, Body: http.NoBody}, nil
				})).RoundTrip(exchange{}.newRequest().WithContext(ctx)))
				require.NoError(t, a.Err)
				assert.Equal(t, tt.status, a.StatusCode, a.Text)
				assert.Equal(t, tt.calls, calls, "calls that reached the provider")
			})
		})
	}
}
