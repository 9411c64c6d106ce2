package quota_test

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"fmt"
	"math"
	"math/big"
	"math/rand/v2"
	"mime/multipart"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/replay"
)

// With the model "std", a token of input, cache read, cache write and output costs 3, 0.30, 3.75
// and 15 micros.
var listPrices = quota.WithPrices(func(model string) (quota.Price, bool) {
	p, ok := map[string]quota.Price{
		"std":  {Input: 3e6, CacheRead: 0.3e6, CacheWrite: 3.75e6, Output: 15e6},
		"dear": {Input: 30e6, Output: 150e6},
		"free": {},
	}[model]
	return p, ok
})

// modelRequest returns a request body with a prompt of two tokens.
func modelRequest(model, members string) string {
	return `{"model":"` + model + `",` + members + `"messages":[{"role":"user","content":"12345678"}]}`
}

func sendsJSON(text string) http.HandlerFunc { return writes("application/json", text) }

func withoutBody(r *http.Request) { r.Method, r.Body, r.ContentLength = http.MethodGet, nil, 0 }

// form returns a multipart form with a file of size bytes, followed by the field "model".
func form(size int, models ...string) (text, contentType string) {
	var b strings.Builder
	w := multipart.NewWriter(&b)
	file, _ := w.CreateFormFile("file", "speech.mp3")
	_, _ = file.Write(make([]byte, size))
	for _, model := range models {
		_ = w.WriteField("model", model)
	}
	_ = w.Close()
	return b.String(), w.FormDataContentType()
}

func gzipped(text string) string {
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	_, _ = w.Write([]byte(text))
	_ = w.Close()
	return b.String()
}

const advised = `{"type":"message","model":"std-1","content":[],"usage":{"input_tokens":100,"output_tokens":10,"iterations":[` +
	`{"type":"message","model":"std","input_tokens":100,"output_tokens":10},` +
	`{"type":"advisor_message","model":"dear","input_tokens":1000,"output_tokens":100}]}}`

func TestCostOfAResponse(t *testing.T) {
	t.Parallel()
	adding := func(then http.HandlerFunc) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			reservation, _ := quota.From(r.Context())
			assert.NoError(t, reservation.Add("std", quota.Usage{Input: 30, Output: 10}))
			then(w, r)
		}
	}
	completion := func(usage string) http.HandlerFunc {
		return sendsJSON(`{"object":"chat.completion","choices":[{"finish_reason":"stop"}],"usage":{` + usage + `}}`)
	}

	const (
		small   = `"prompt_tokens":200,"completion_tokens":40,`
		counted = "/v1/messages/count_tokens"
		twice   = "quota/added_and_relayed"
	)
	vercel := dataEvents(200, `{"type":"text-delta","id":"0","delta":"and "}`)

	for _, tt := range []struct {
		name, path string
		handler    http.HandlerFunc
		micros     int
		problems   string
	}{
		{"chunks without usage", "/", streams(hi + stop + done), 6 + 15, "quota/no_usage"},
		{"added, chunks without usage", "/", adding(streams(hi + stop + done)), 240, ""},
		{"added, Vercel without usage", "/", adding(streams(vercel + done)), 240, ""},
		{"added, truncated chunks", "/", adding(streams(hi)), 240 + 6 + 15, twice},
		{"added, own JSON with usage", "/", adding(sendsJSON(`{"usage":{"input_tokens":30,"output_tokens":10}}`)), 480, twice},
		{"only a total", "/", streams(vercel + dataEvents(1, `{"type":"finish","messageMetadata":{"totalTokens":20200}}`)), 63_000, ""},
		{"embeddings with only a total", "/", sendsJSON(`{"data":[{"object":"embedding"}],"usage":{"total_tokens":1000}}`), 3000, ""},
		{"rerank with only a total", "/", sendsJSON(`{"results":[{"document":{"text":"a long text"}}],"usage":{"total_tokens":1000}}`), 3000, ""},
		{"own JSON with Anthropic's usage", "/", sendsJSON(`{"usage":{"input_tokens":10,"cache_read_input_tokens":50000,"output_tokens":200}}`), 18_030, ""},
		{"the same with a small cache", "/", sendsJSON(`{"usage":{"input_tokens":100,"cache_read_input_tokens":10,"output_tokens":0}}`), 303, ""},
		{"cache outside the prompt", "/", completion(small + `"cache_read_input_tokens":20000,"total_tokens":20240`), 7200, ""},
		{"cache inside the prompt", "/", completion(small + `"cache_read_input_tokens":100,"total_tokens":240`), 930, ""},
		{"Mistral's cache", "/", completion(small + `"num_cached_tokens":100,"total_tokens":240`), 930, ""},
		{"usage in a choice", "/", streams(hi + dataEvents(1, `{"choices":[{"finish_reason":"stop","usage":{"prompt_tokens":3400,"completion_tokens":100}}]}`) + done), 11_700, ""},
		{"error with status 200", "/", sendsJSON(`{"error":{"message":"overloaded"}}`), 6, ""},
		{"iteration of another model", "/", sendsJSON(advised), 450 + 45_000, ""},
		{"iteration without a price", "/", sendsJSON(strings.Replace(advised, "dear", "new", 1)), 450 + 4500, "quota/no_price"},
		{"Anthropic's count", counted, sendsJSON(`{"input_tokens":2}`), 0, ""},
		{"OpenAI's count", "/v1/responses/input_tokens", sendsJSON(`{"object":"response.input_tokens","input_tokens":2}`), 0, ""},
		{"Gemini's count", "/v1beta/models/std:countTokens", sendsJSON(`{"totalTokens":2}`), 0, ""},
		{"answer on a counting route", counted, completion(small + `"total_tokens":240`), 1200, ""},
		{"own answer on a counting route", counted, writes("text/plain", "hello"), 6, "quota/unknown_format"},
	} {
		b := budgetFor(t, memlock.New(), threeScopes(plenty, plenty), listPrices)
		s := serve(t, setup{budget: b, handler: tt.handler})
		s.get(path(tt.path), body(modelRequest("std", `"max_tokens":64000,`)))
		assert.EqualValues(t, tt.micros, guardtest.Await[lock.Settled](t, &s.seen).Cost, tt.name)
		assert.Equal(t, tt.micros, used(t, b, serviceAccount, plenty), tt.name)
		assert.Equal(t, tt.problems, s.seen.Problems(), tt.name)
	}
}

func TestModelErrorWithStatus200IsNotReplayed(t *testing.T) {
	const failure, route = `{"error":{"message":"overloaded"}}`, "/v1/chat/completions"
	for _, tt := range []struct {
		path, text string
		limits     []quota.Limit
		retry      int
	}{
		{"/ask", failure, []quota.Limit{quota.Tokens(1000, month)}, http.StatusConflict},
		{route, failure, nil, http.StatusConflict},
		{route, `{"type":"error","error":{},"request_id":"1"}`, nil, http.StatusConflict},
		{"/ask", `{"object":"chat.completion","choices":[],"error":{}}`, nil, http.StatusConflict},
		{route, `{"jsonrpc":"2.0","id":1,"error":{"code":-1}}`, nil, http.StatusOK},
		{"/pay", failure, nil, http.StatusOK},
	} {
		s := serve(t, setup{limits: tt.limits, handler: sendsJSON(tt.text), guard: []middleware.Option{middleware.WithReplay(replay.New(nil, time.Minute))}})
		send := func() answer { return s.get(path(tt.path), chat("10"), set("Idempotency-Key", "1")) }
		send()
		assert.Equal(t, tt.retry, send().StatusCode, "%s %s", tt.path, tt.text)
	}
}

func TestRequestsThatNeedNoBudget(t *testing.T) {
	eachLocker(t, func(t *testing.T, locks lock.Locker) {
		const ok, rejected = http.StatusOK, http.StatusTooManyRequests
		limit := quota.Cost(100, month)
		b := budgetFor(t, locks, threeScopes(quota.Cost(0, month), limit), listPrices)
		s := serve(t, setup{budget: b, handler: sendsJSON(`{"input_tokens":2}`)})
		expect := func(status int, changes ...change) {
			t.Helper()
			a := s.get(changes...)
			assert.Equal(t, status, a.StatusCode, a.Text)
		}

		count, large := path("/v1/messages/count_tokens"), body(modelRequest("std", `"system":"`+strings.Repeat("a", 4000)+`",`))
		expect(ok, count, large)
		expect(ok, withoutBody, path("/v1/models/llama:8b"))
		expect(ok, withoutBody, path("/v1/models/llama:latest"))

		require.NoError(t, b.Adjust(t.Context(), serviceAccount, limit, 100))
		expect(rejected, count, large)

		require.NoError(t, b.Adjust(t.Context(), serviceAccount, limit, 1))
		expect(ok, body(modelRequest("free", "")))
		expect(ok, withoutBody, path("/v1/models"))
		expect(rejected, withoutBody, path("/ask"))
		expect(rejected, body(modelRequest("std", "")), path("/v1/models"))
		expect(rejected, body(modelRequest("free", "")), inTeam)
		expect(rejected, withoutBody, path("/v1/models"), inTeam)
		assert.Equal(t, 101, used(t, b, serviceAccount, limit))
	})
}

func TestNestedModelMemberDoesNotChangeThePrice(t *testing.T) {
	for _, request := range []string{
		`{"metadata":{"model":"free"},"model":"std","messages":[]}`,
		`{"model":"std","messages":[],"tools":[{"model":"dear"}]}`,
	} {
		e := exchange{request: request, response: hi + stop + used9 + done}

		for way, r := range e.bothWays(t) {
			assert.Equal(t, 87, r.micros, "%s, %s", request, way)
		}
	}
}

func TestFormNamesItsModel(t *testing.T) {
	b := budgetFor(t, memlock.New(), threeScopes(plenty, plenty), listPrices)
	s := serve(t, setup{budget: b, handler: func(w http.ResponseWriter, r *http.Request) {
		assert.Equal(t, "std", r.FormValue("model"))
		sendsJSON(`{"text":"hi","usage":{"input_tokens":100,"output_tokens":10}}`)(w, r)
	}})

	upload := func(size int, models ...string) int {
		text, contentType := form(size, models...)
		return s.get(body(text), set("Content-Type", contentType)).StatusCode
	}

	assert.Equal(t, http.StatusOK, upload(10, "std"))
	assert.Equal(t, http.StatusOK, upload(2<<20, "std"))
	assert.Equal(t, http.StatusBadRequest, upload(10, "free", "std"))
	assert.Equal(t, http.StatusBadRequest, upload(10))
	assert.Equal(t, 2*450, used(t, b, serviceAccount, plenty))
}

func TestExplicitDefaultEstimateReadsGzip(t *testing.T) {
	request := gzipped(modelRequest("std", `"max_tokens":100,"system":"`+strings.Repeat("a", 40_000)+`",`))
	b := budgetFor(t, memlock.New(), threeScopes(plenty, plenty), listPrices, quota.WithEstimate(quota.EstimateOpenAI))
	s := serve(t, setup{budget: b, handler: said("2")})
	require.Equal(t, http.StatusOK, s.get(body(request), set("Content-Encoding", "gzip")).StatusCode)
	assert.EqualValues(t, 10_102, guardtest.Await[lock.Reserved](t, &s.seen).Tokens)
}

func TestPriceOfEachKindOfToken(t *testing.T) {
	const (
		openAI    = `{"usage":{"prompt_tokens":6,"completion_tokens":4,"prompt_tokens_details":{"cached_tokens":2,"cache_write_tokens":3}}}`
		responses = `{"object":"response","status":"completed","usage":{"input_tokens":3,"output_tokens":4,"input_tokens_details":{"cached_tokens":2}}}`
		anthropic = `{"type":"message","role":"assistant","stop_reason":"end_turn","usage":{"input_tokens":1,"cache_read_input_tokens":2,"cache_creation_input_tokens":3,"output_tokens":4}}`
		gemini    = `{"candidates":[{"finishReason":"STOP"}],"usageMetadata":{"promptTokenCount":3,"cachedContentTokenCount":2,"candidatesTokenCount":3,"thoughtsTokenCount":1}}`
	)

	for name, c := range map[string]struct {
		path, request, response string
		want                    int
	}{
		"Chat":            {"/", `{"model":"m","messages":[]}`, openAI, 4321},
		"Responses":       {"/", `{"model":"m","input":"hi"}`, responses, 4021},
		"Anthropic":       {"/", `{"model":"m","messages":[]}`, anthropic, 4321},
		"Gemini":          {"/v1beta/models/m:generateContent", `{"contents":[{"parts":[]}]}`, gemini, 4021},
		"no cache prices": {"/", `{"model":"flat","question":"hi"}`, anthropic, 20},
		"WithModel":       {"/fixed", `{"model":"flat","messages":[]}`, openAI, 4321},
	} {
		byRoute := quota.WithModel(func(r *http.Request) string { return map[string]string{"/fixed": "m"}[r.URL.Path] })
		// The guess of 1,024 output tokens would exceed this limit.
		b := budgetFor(t, memlock.New(), threeScopes(plenty, quota.Cost(10_000, month)), byRoute)
		serve(t, setup{budget: b, handler: writes("application/json", c.response)}).get(path(c.path), body(c.request))
		assert.Equal(t, c.want, used(t, b, serviceAccount, plenty), name)
	}
}

func TestDenialSaysWhyTheModelIsUnreadable(t *testing.T) {
	const request = `{"model":"m","messages":[]}`
	utf16 := strings.Join(strings.Split(request, ""), "\x00") + "\x00"
	s := serve(t, setup{limits: []quota.Limit{plenty}, opts: []quota.Option{withPrices}, handler: said("2")})

	for name, c := range map[string]struct{ contentType, encoding, body, want string }{
		"UTF-16":            {"application/json", "", utf16, "not UTF-16"},
		"UTF-16 with a BOM": {"application/json", "", "\xff\xfe" + utf16, "not UTF-16"},
		"UTF-16 in gzip":    {"application/json", "gzip", gzipped(utf16), "not UTF-16"},
		"zstd":              {"application/json", "zstd", "\x28\xb5\x2f\xfd\x00", `Content-Encoding \"zstd\" is not supported`},
		"truncated":         {"application/json", "", `{"messages":[`, "not valid JSON"},
		"audio":             {"audio/wav", "", "RIFF\x00\x00\x00\x00", "names no model"},
	} {
		a := s.get(body(c.body), set("Content-Type", c.contentType), set("Content-Encoding", c.encoding))
		assert.Equal(t, http.StatusBadRequest, a.StatusCode, name)
		assert.Contains(t, a.Text, c.want, name)
	}
}

func TestModelWithoutAPrice(t *testing.T) {
	s := serve(t, setup{limits: []quota.Limit{plenty}, opts: []quota.Option{withPrices}, handler: said("2")})

	for _, c := range []struct{ path, body, want string }{
		{"/", `{"model":"M","messages":[]}`, `the model \"M\" is not available`},
		{"/models/new:streamGenerateContent", `{}`, `the model \"new\" is not available`},
		{"/", `{"messages":[]}`, "names no model"},
		{"/", `{"model":"flat","Model":"m"}`, "more than one model"},
		{"/models/m:generateContent", `{"model":"flat"}`, "more than one model"},
		{"/", `{"model":"` + strings.Repeat("m", 200) + `"}`, "too long"},
	} {
		a := s.get(path(c.path), body(c.body))
		assert.Equal(t, http.StatusBadRequest, a.StatusCode)
		assert.Contains(t, a.Text, c.want)
	}

	require.Equal(t, http.StatusInternalServerError, s.get(body(`{"model":"negative"}`)).StatusCode)
	require.Zero(t, s.runs.Load())

	require.Equal(t, http.StatusOK, s.get(withoutBody).StatusCode)
	require.Equal(t, "quota/no_model", s.seen.Problems())

	_, err := newBudget(nil).Reserve(t.Context(), "u", []quota.Limit{plenty}, 1)
	require.ErrorContains(t, err, "needs the option WithPrices")
}

func TestAddedCallsReachNestedBudgets(t *testing.T) {
	from := func(r *http.Request) *quota.Reservation {
		reservation, _ := quota.From(r.Context())
		return reservation
	}

	for name, c := range map[string]struct {
		then  http.HandlerFunc
		extra int
	}{
		"own format":     {writes("text/plain", "hello"), 0},
		"model response": {said("2"), 1001},
		"Settle":         {func(_ http.ResponseWriter, r *http.Request) { assert.NoError(t, from(r).Settle(r.Context(), 5)) }, 3002},
		"Cancel":         {func(_ http.ResponseWriter, r *http.Request) { assert.NoError(t, from(r).Cancel(r.Context())) }, 0},
		"unknown model": {func(_ http.ResponseWriter, r *http.Request) {
			assert.ErrorIs(t, from(r).Add("new", quota.Usage{Output: 1}), quota.ErrUnknownModel)
		}, 1000},
	} {
		scopes := threeScopes(plenty, plenty, plenty)
		inner, outer := budgetFor(t, memlock.New(), scopes), budgetFor(t, memlock.New(), scopes)
		s := serve(t, setup{budget: inner, outside: httplock.New(memlock.New(), keyfuncs.Path, middleware.WithQuota(outer)),
			handler: func(w http.ResponseWriter, r *http.Request) {
				assert.Error(t, from(r).Add("flat", quota.Usage{Input: -1}))
				assert.NoError(t, from(r).Add("flat", quota.Usage{Input: 10, Output: 5}))
				c.then(w, r)
			}})

		s.get(chat("10"))
		assert.Equal(t, 30+c.extra, used(t, inner, userAccount, plenty), name)
		assert.Equal(t, 30+c.extra, used(t, outer, serviceAccount, plenty), name)
		assert.Equal(t, map[string]string{"model response": "quota/added_and_relayed"}[name], s.seen.Problems(), name)
	}
}

func TestCostEqualsExactArithmetic(t *testing.T) {
	const largest = 999_999_999_999_999
	eachLocker(t, func(t *testing.T, locks lock.Locker) {
		random := rand.New(rand.NewPCG(1, 2))
		var price quota.Price
		b := budgetFor(t, locks, threeScopes(plenty, plenty), quota.WithPrices(func(string) (quota.Price, bool) { return price, true }))

		for i := range 500 {
			tokenShift, priceShift := random.IntN(50), random.IntN(63)
			draw := func(most int64, shift int) int64 {
				return []int64{0, 1, most, random.Int64N(most)}[random.IntN(4)] >> shift
			}
			tokens := func() int64 { return draw(largest, tokenShift) }
			micros := func() quota.Micros { return quota.Micros(draw(math.MaxInt64, priceShift)) }

			r, err := b.Reserve(t.Context(), fmt.Sprint(i), []quota.Limit{plenty}, 0)
			require.NoError(t, err)
			want := big.NewInt(999_999) // rounds the division up
			add := func(n int64, p quota.Micros) { want.Add(want, new(big.Int).Mul(big.NewInt(n), big.NewInt(int64(p)))) }
			for range 1 + random.IntN(3) {
				price = quota.Price{Input: micros(), CacheRead: micros(), CacheWrite: micros(), Output: micros()}
				u := quota.Usage{Input: tokens(), CacheRead: tokens(), CacheWrite: tokens(), Output: tokens()}
				require.NoError(t, r.Add("m", u))
				add(u.Input, price.Input)
				add(u.CacheRead, cmp.Or(price.CacheRead, price.Input))
				add(u.CacheWrite, cmp.Or(price.CacheWrite, price.Input))
				add(u.Output, price.Output)
			}

			require.NoError(t, r.Settle(t.Context(), 0))
			if want.Div(want, big.NewInt(1e6)).Cmp(big.NewInt(largest)) > 0 {
				want.SetInt64(largest)
			}
			require.EqualValues(t, want.Int64(), used(t, b, quota.Account{Scope: "user", Subject: fmt.Sprint(i)}, plenty), "case %d", i)
		}
	})
}
