package quota_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// With the model "std", streamRequest reserves 156 micros, and the usage used9 costs 87.
var streamRequest = modelRequest("std", `"stream":true,"max_tokens":10,`)

// A provider is a model API, and a client that calls it through the transport.
type provider struct {
	t      testing.TB
	server *httptest.Server
	client *http.Client
	calls  atomic.Int32
}

func newProvider(t testing.TB, handler http.HandlerFunc) *provider {
	p := &provider{t: t}
	p.server = sitetest.Serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		p.calls.Add(1)
		handler(w, r)
	}), false)
	p.client = &http.Client{Transport: quota.Transport(p.server.Client().Transport)}
	return p
}

func (p *provider) open(ctx context.Context, text string, changes ...change) (*http.Response, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, p.server.URL+"/v1/chat/completions", strings.NewReader(text))
	require.NoError(p.t, err)
	for _, change := range changes {
		change(r)
	}
	return p.client.Do(r)
}

func (p *provider) call(ctx context.Context, text string, changes ...change) sitetest.Answer {
	return sitetest.Read(p.open(ctx, text, changes...))
}

func transportBudget(t testing.TB, locks lock.Locker, limit quota.Limit, opts ...quota.Option) *quota.Budget {
	scopes := []quota.Scope{{Name: "user", Subject: keyfuncs.Header("X-User"), Limits: always(limit)}}
	return budgetFor(t, locks, scopes, append(opts, listPrices, quota.WithTransport())...)
}

// inJob returns the context of a job of the user u.
func inJob(t testing.TB, b *quota.Budget, limits ...quota.Limit) context.Context {
	job, err := b.ReserveJob(t.Context(), quota.Job{Limits: map[quota.Account][]quota.Limit{userAccount: limits}})
	require.NoError(t, err)
	t.Cleanup(func() { _ = job.Cancel(context.Background()) })
	return quota.NewContext(t.Context(), job)
}

func TestTransportChargesEachCallToNestedBudgets(t *testing.T) {
	eachLocker(t, func(t *testing.T, locks lock.Locker) {
		p := newProvider(t, streams(hi+stop+used9+done))
		p.client.Transport = quota.Transport(p.client.Transport) // a second layer charges nothing
		requests := quota.Requests(5, month)
		inner := budgetFor(t, locks, threeScopes(plenty, plenty, requests, quota.Concurrent(1)), listPrices, quota.WithTransport())
		outer := transportBudget(t, memlock.New(), plenty)
		s := serve(t, setup{budget: inner, outside: httplock.New(memlock.New(), keyfuncs.Path, middleware.WithQuota(outer)),
			handler: func(w http.ResponseWriter, r *http.Request) {
				assert.Equal(t, hi+stop+done, p.call(r.Context(), streamRequest).Text)
				assert.Equal(t, hi+stop+used9+done, p.call(r.Context(), modelRequest("dear", `"stream":true,"stream_options":{"include_usage":true},`)).Text)
				reservation, _ := quota.From(r.Context())
				assert.NoError(t, reservation.Add("std", quota.Usage{Input: 1}))
				said("5000")(w, r)
			}})

		require.Equal(t, http.StatusOK, s.get(body("hello")).StatusCode)
		assert.EqualValues(t, 19, guardtest.Await[lock.Settled](t, &s.seen).Tokens)
		assert.Equal(t, 87+870+3, used(t, inner, serviceAccount, plenty))
		assert.Equal(t, 87+870+3, used(t, outer, userAccount, plenty))
		assert.Equal(t, 1, used(t, inner, userAccount, requests))
		assert.Empty(t, s.seen.Problems())
	})
}

func TestTransportChangesOnlyWhatItMust(t *testing.T) {
	asked := `{"stream_options":{"include_usage":true},` + streamRequest[1:]
	large := modelRequest("std", `"stream":true,"stream_options":null,"user":"`+strings.Repeat("a", 2<<20)+`",`)
	upload, formType := form(2<<20, "std")
	unrepeatable := func(r *http.Request) { r.GetBody, r.ContentLength = nil, 0 }
	history := modelRequest("std", `"user":"`+strings.Repeat("a", 100<<10)+`",`)
	replaceBody := func(r *http.Request) { r.Body = io.NopCloser(strings.NewReader(history)) }
	largeAsked := strings.Replace(large, "null", `{"include_usage":true}`, 1)

	for _, tt := range []struct {
		name, sent, received string
		changes              []change
		opts                 []quota.Option
		micros               int
	}{
		{"stream", streamRequest, asked, nil, nil, 87},
		{"redirected", streamRequest, asked, []change{path("/old/completions")}, nil, 87},
		{"large", large, largeAsked, nil, nil, 87},
		{"large, without a length", large, largeAsked, []change{unrepeatable}, nil, 87},
		{"only Body is replaced", strings.Replace(history, "std", "new", 1), history, []change{replaceBody}, nil, 87},
		{"WithoutIncludeUsage", streamRequest, streamRequest, nil, []quota.Option{quota.WithoutIncludeUsage()}, 87},
		{"signed", streamRequest, streamRequest, []change{set("Authorization", "AWS4-HMAC-SHA256 Credential=a, Signature=b")}, nil, 87},
		{"compressed", gzipped(streamRequest), gzipped(streamRequest), []change{set("Content-Encoding", "gzip")}, nil, 87},
		{"caller accepts gzip", streamRequest, asked, []change{set("Accept-Encoding", "gzip")}, nil, 87},
		{"transcription", upload, upload, []change{path("/v1/audio/transcriptions"), set("Content-Type", formType)}, nil, 87},
		{"Bedrock", `{"messages":[]}`, `{"messages":[]}`, []change{path("/model/std/invoke")}, nil, 87},
		{"count", streamRequest, streamRequest, []change{path("/v1/messages/count_tokens")}, nil, 0},
		{"fine-tuning", `{"model":"new"}`, `{"model":"new"}`, []change{path("/v1/fine_tuning/jobs")}, nil, 0},
		{"another API", `{"messages":[]}`, `{"messages":[]}`, []change{path("/sms")}, nil, 0},
		{"list of models", "", "", []change{path("/v1/models"), withoutBody}, nil, 0},
	} {
		p := newProvider(t, sitetest.GzipIfAccepted(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			received, _ := io.ReadAll(r.Body)
			assert.True(t, tt.received == string(received), "%s: %.200s", tt.name, received)
			if r.URL.Path == "/old/completions" {
				http.Redirect(w, r, "/v1/chat/completions", http.StatusTemporaryRedirect)
				return
			}
			events(w, hi+stop+used9+done)
		})).ServeHTTP)
		b := transportBudget(t, memlock.New(), plenty, tt.opts...)

		var request, before *http.Request
		keep := func(r *http.Request) { request, before = r, r.Clone(r.Context()) }
		assert.NoError(t, p.call(inJob(t, b, plenty), tt.sent, append(tt.changes, keep)...).Err, tt.name)
		assert.Equal(t, tt.micros, used(t, b, userAccount, plenty), tt.name)
		assert.Equal(t, before.Header, request.Header, tt.name)
		assert.True(t, before.Body == request.Body && before.ContentLength == request.ContentLength, tt.name)
	}
}

func TestStreamWithHiddenUsageHasNoContentLength(t *testing.T) {
	p := newProvider(t, func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Length", strconv.Itoa(len(hi+stop+used9+done)))
		events(w, hi+stop+used9+done)
	})

	a := p.call(inJob(t, transportBudget(t, memlock.New(), plenty), plenty), streamRequest)
	require.NoError(t, a.Err)
	assert.Equal(t, hi+stop+done, a.Text)
	assert.EqualValues(t, -1, a.ContentLength)
	assert.Empty(t, a.Header.Get("Content-Length"))
}

// net/http calls GetBody to resend a request after the server has closed an idle connection.
func TestResentCallAlsoAsksForUsage(t *testing.T) {
	p := newProvider(t, func(w http.ResponseWriter, r *http.Request) {
		received, _ := io.ReadAll(r.Body)
		assert.Equal(t, `{"stream_options":{"include_usage":true},`+streamRequest[1:], string(received))
		events(w, hi+stop+used9+done)
	})

	p.client.Transport = quota.Transport(roundTripper(func(r *http.Request) (_ *http.Response, err error) {
		_ = r.Body.Close()
		resent := r.Clone(r.Context())
		resent.Body, err = r.GetBody()
		require.NoError(t, err)
		return p.server.Client().Transport.RoundTrip(resent)
	}))

	assert.NoError(t, p.call(inJob(t, transportBudget(t, memlock.New(), plenty), plenty), streamRequest).Err)
}

func TestDetachedCallIsChargedItsUsageAfterTheHandlerReturns(t *testing.T) {
	p, b := newProvider(t, streams(hi+stop+used9+done)), transportBudget(t, memlock.New(), plenty)
	var response *http.Response
	var err error
	s := serve(t, setup{budget: b, handler: func(_ http.ResponseWriter, r *http.Request) {
		response, err = p.open(context.WithoutCancel(r.Context()), streamRequest)
	}})
	s.get()
	guardtest.Await[lock.Settled](t, &s.seen)
	assert.Equal(t, 156, used(t, b, userAccount, plenty), "micros reserved while the call is open")
	assert.Equal(t, hi+stop+done, sitetest.Read(response, err).Text)
	assert.Equal(t, 87, used(t, b, userAccount, plenty), "micros charged after the call")
}

func TestCallThatEndsEarly(t *testing.T) {
	const prompt, token = 6, 15
	stalls := func(text string) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			_, _ = io.Copy(io.Discard, r.Body)
			events(w, text)
			<-r.Context().Done()
		}
	}

	// Each caller reads the first event, which must not wait for the next one.
	closes := func(body io.Closer, _ func()) { _ = body.Close() }

	for _, tt := range []struct {
		name     string
		provider http.HandlerFunc
		then     func(body io.Closer, cancel func())
		micros   int
	}{
		{"closed", stalls(hi), closes, prompt + token},
		{"cancelled", stalls(hi), func(_ io.Closer, cancel func()) { cancel() }, prompt + token},
		{"forgotten", stalls(hi), func(io.Closer, func()) {}, prompt + token},
		{"closed before the usage", streams(stop + used9 + done), closes, 87},
		{"closed, and no usage follows", stalls(stop), closes, prompt},
		{"no response", func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }, nil, prompt},
		{"rejected", func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusTooManyRequests) }, nil, 0},
		{"not connected", nil, nil, 0},
	} {
		p, b := newProvider(t, tt.provider), transportBudget(t, memlock.New(), plenty)
		if tt.provider == nil {
			p.client.Transport = quota.Transport(roundTripper(func(*http.Request) (*http.Response, error) { return nil, errors.New("refused") }))
		}

		ctx, cancel := context.WithCancel(inJob(t, b, plenty))
		if response, _ := p.open(ctx, streamRequest); tt.then != nil {
			_, err := response.Body.Read(make([]byte, 1))
			require.NoError(t, err, tt.name)
			tt.then(response.Body, cancel)
		}

		assert.EventuallyWithT(t, func(c *assert.CollectT) {
			runtime.GC()
			assert.Equal(c, tt.micros, used(t, b, userAccount, plenty))
		}, patience, 10*time.Millisecond, tt.name)
		cancel()
	}
}

type roundTripper func(*http.Request) (*http.Response, error)

func (f roundTripper) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

func TestTransportSendsATwoWayStreamImmediately(t *testing.T) {
	p := newProvider(t, func(w http.ResponseWriter, _ *http.Request) {
		assert.NoError(t, http.NewResponseController(w).EnableFullDuplex())
		w.(http.Flusher).Flush()
	})
	messages, sender := io.Pipe()
	defer sender.Close()
	defer time.AfterFunc(testkit.LongTimeout, func() { sender.CloseWithError(errors.New("the transport waits for the body")) }).Stop()
	response, err := p.client.Post(p.server.URL+"/events", "application/jsonl", messages)
	require.NoError(t, err)
	require.NoError(t, response.Body.Close())
}

func TestTransportWarnsOfUnchargedCalls(t *testing.T) {
	var log bytes.Buffer
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))

	p := newProvider(t, streams(hi+stop+done))
	calls := func(_ http.ResponseWriter, r *http.Request) { p.call(r.Context(), streamRequest) }
	losesContext := func(http.ResponseWriter, *http.Request) { p.call(t.Context(), streamRequest) }
	transport, limits := []quota.Option{quota.WithTransport()}, []quota.Limit{quota.Tokens(1000, month)}

	for _, tt := range []struct {
		setup
		problems string
	}{
		{setup{handler: losesContext, opts: transport, limits: limits}, "quota/no_call"},
		{setup{handler: losesContext, opts: transport}, ""},
		{setup{handler: calls, opts: transport}, ""},
		{setup{handler: calls, opts: transport, limits: limits}, "quota/call_without_usage"},
		{setup{handler: calls, limits: limits}, "quota/transport_unused"},
	} {
		s := serve(t, tt.setup)
		s.get()
		assert.Equal(t, tt.problems, s.seen.Problems())
	}

	assert.EqualValues(t, 5, p.calls.Load())
	assert.Equal(t, 1, strings.Count(log.String(), "call_without_budget"))
}

func TestTransportExpectsACallOnlyIfTheRequestNeedsAModel(t *testing.T) {
	get := sitetest.Method(http.MethodGet)
	for name, tt := range map[string]struct {
		request  change
		handler  http.HandlerFunc
		problems string
	}{
		"GET":             {get, sendsJSON(`{"history":[]}`), ""},
		"token count":     {path("/v1/messages/count_tokens"), sendsJSON(`{"input_tokens":9}`), ""},
		"GET of a stream": {get, streams(hi + stop + done), "quota/no_call"},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				limits := []quota.Limit{quota.Tokens(1000, month)}
				s := serve(t, setup{handler: tt.handler, opts: []quota.Option{quota.WithTransport()}, limits: limits, bubbled: true})

				require.Equal(t, http.StatusOK, s.get(tt.request).StatusCode)
				assert.Equal(t, tt.problems, s.seen.Problems())
			})
		})
	}
}

func TestWithChargeReceivesEachCall(t *testing.T) {
	for name, tt := range map[string]struct {
		handler http.HandlerFunc
		want    []quota.Call
	}{
		"Chat": {sendsJSON(`{"model":"other","usage":{"prompt_tokens":9,"completion_tokens":5,` +
			`"prompt_tokens_details":{"audio_tokens":2},"completion_tokens_details":{"audio_tokens":3}}}`),
			[]quota.Call{{AnsweredBy: "other", Usage: quota.Usage{Input: 9, Output: 5}, Cost: 102, AudioInput: 2, AudioOutput: 3}}},
		"Responses": {streams(dataEvents(1, `{"type":"response.completed","response":{"model":"r","output":[{"type":"web_search_call"}],`+
			`"usage":{"input_tokens":9,"output_tokens":5}}}`)),
			[]quota.Call{{AnsweredBy: "r", Usage: quota.Usage{Input: 9, Output: 5}, Cost: 102, Searches: 1}}},
		"Anthropic": {streams(dataEvents(1, `{"type":"message_start","message":{"model":"a","usage":{"input_tokens":1,`+
			`"cache_creation_input_tokens":8,"cache_creation":{"ephemeral_1h_input_tokens":6}}}}`) +
			dataEvents(1, `{"type":"message_delta","usage":{"output_tokens":5,"server_tool_use":{"web_search_requests":2}}}`)),
			[]quota.Call{{AnsweredBy: "a", Usage: quota.Usage{Input: 1, CacheWrite: 8, Output: 5}, Cost: 108, CacheWrite1h: 6, Searches: 2}}},
		"iterations": {sendsJSON(advised), []quota.Call{
			{AnsweredBy: "std-1", Usage: quota.Usage{Input: 100, Output: 10}, Cost: 450},
			{AnsweredBy: "dear", Usage: quota.Usage{Input: 1000, Output: 100}, Cost: 45_000}}},
		"Gemini": {sendsJSON(`{"modelVersion":"g","candidates":[{"finishReason":"STOP","groundingMetadata":{"webSearchQueries":["a"]}}],` +
			`"usageMetadata":{"promptTokenCount":9,"candidatesTokenCount":5,"promptTokensDetails":[{"tokenCount":2,"modality":"AUDIO"}],` +
			`"candidatesTokensDetails":[{"modality":"TEXT","tokenCount":1},{"modality":"IMAGE","tokenCount":4}]}}`),
			[]quota.Call{{AnsweredBy: "g", Usage: quota.Usage{Input: 9, Output: 5}, Cost: 102, AudioInput: 2, ImageOutput: 4, Searches: 1}}},
		"Interactions": {streams(dataEvents(1, `{"event_type":"interaction.completed","interaction":{"model":"i","usage":{"total_input_tokens":6,`+
			`"total_tool_use_tokens":3,"total_output_tokens":4,"total_thought_tokens":1,"input_tokens_by_modality":[{"modality":"audio","tokens":2}],`+
			`"output_tokens_by_modality":[{"tokens":4,"modality":"image"}],"grounding_tool_count":[{"type":"google_search","count":3}]}}}`)),
			[]quota.Call{{AnsweredBy: "i", Usage: quota.Usage{Input: 9, Output: 5}, Cost: 102, AudioInput: 2, ImageOutput: 4, Searches: 3}}},
	} {
		for i := range tt.want {
			tt.want[i].Model = "std"
		}

		var calls []quota.Call
		flatRate := quota.WithCharge(func(_ context.Context, c quota.Call) quota.Micros {
			calls = append(calls, c)
			return 7
		})
		b := budgetFor(t, memlock.New(), threeScopes(plenty, plenty, plenty), listPrices, flatRate)

		newProvider(t, tt.handler).call(inJob(t, b, plenty), streamRequest)
		s := serve(t, setup{budget: b, handler: tt.handler})
		s.get(body(streamRequest))
		guardtest.Await[lock.Settled](t, &s.seen)
		assert.Equal(t, append(tt.want, tt.want...), calls, "%s: through the transport, then through a proxy", name)
		assert.Equal(t, 2*7*len(tt.want), used(t, b, userAccount, plenty), name)
	}
}

func TestFailedChargeFunctionKeepsThePrice(t *testing.T) {
	for _, f := range []func(context.Context, quota.Call) quota.Micros{
		func(context.Context, quota.Call) quota.Micros { return -1 },
		func(context.Context, quota.Call) quota.Micros { panic("no ledger") },
	} {
		b := transportBudget(t, memlock.New(), plenty, quota.WithCharge(f))
		s := serve(t, setup{budget: b, handler: func(_ http.ResponseWriter, r *http.Request) {
			reservation, _ := quota.From(r.Context())
			assert.NoError(t, reservation.Add("std", quota.Usage{Output: 1}))
		}})

		s.get()
		assert.Equal(t, 15, used(t, b, userAccount, plenty))
		assert.Equal(t, "quota/charge_failed", s.seen.Problems())
	}
}

func TestTransportDoesNotCopyALargeRequest(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}

	p := newProvider(t, func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		events(w, stop+used9+done)
	})
	b := transportBudget(t, memlock.New(), plenty)
	ctx := inJob(t, b, plenty)
	request := `{"messages":[{"content":[{"image_url":"` + strings.Repeat("A", 40<<20) + `"}]}],"stream":true,"model":"std"}`

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	require.Equal(t, stop+done, p.call(ctx, request).Text)
	runtime.ReadMemStats(&after)
	assert.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(2<<20))
	assert.Equal(t, 87, used(t, b, userAccount, plenty))
}

// A job defers Cancel, so Cancel must not refund a job that has called the model.
func TestRequestLimitAloneCountsJobsThatCallTheModel(t *testing.T) {
	failing := func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusInternalServerError) }
	for name, model := range map[string]http.HandlerFunc{"answer": streams(hi + stop + used9 + done), "error": failing} {
		t.Run(name, func(t *testing.T) {
			eachLocker(t, func(t *testing.T, locks lock.Locker) {
				p := newProvider(t, model)
				requests := quota.Requests(3, month)
				b := transportBudget(t, locks, requests)
				runJob := func(work func(context.Context)) error {
					job, err := b.ReserveJob(t.Context(), quota.Job{Limits: map[quota.Account][]quota.Limit{userAccount: {requests}}})
					if err != nil {
						return err
					}
					work(quota.NewContext(t.Context(), job))
					return job.Cancel(t.Context())
				}
				callModel := func(ctx context.Context) { p.call(ctx, streamRequest) }
				listModels := func(ctx context.Context) { p.call(ctx, "", path("/v1/models"), withoutBody) }

				require.NoError(t, runJob(listModels))
				assert.Zero(t, used(t, b, userAccount, requests), "a job without a model call is refunded")

				for range 3 {
					require.NoError(t, runJob(callModel))
				}
				assert.ErrorIs(t, runJob(callModel), quota.ErrExceeded)
				assert.EqualValues(t, 1+3, p.calls.Load())
			})
		})
	}
}

func TestCancelInAHandlerRefundsTheRequestAfterAnUnchargedCall(t *testing.T) {
	p := newProvider(t, func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusInternalServerError) })
	requests := quota.Requests(3, month)
	b := transportBudget(t, memlock.New(), requests)
	s := serve(t, setup{budget: b, handler: func(w http.ResponseWriter, r *http.Request) {
		failed := p.call(r.Context(), streamRequest)
		reservation, _ := quota.From(r.Context())
		assert.NoError(t, reservation.Cancel(r.Context()))
		w.WriteHeader(failed.StatusCode)
	}})

	require.Equal(t, http.StatusInternalServerError, s.get(body("hello")).StatusCode)
	assert.Zero(t, used(t, b, userAccount, requests))
}
