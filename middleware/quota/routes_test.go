package quota_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

const (
	geminiRequest = `{"contents":[{"parts":[{"text":"12345678"}]}]}`
	geminiAnswer  = `{"candidates":[{"finishReason":"STOP"}],"usageMetadata":{"promptTokenCount":4,"candidatesTokenCount":5}}`
	vertexModels  = "/v1/projects/p/locations/l/publishers/google/models/"
)

func TestTunedModelHasThePriceOfWithModel(t *testing.T) {
	for _, path := range []string{
		"/v1/projects/p/locations/l/endpoints/123:generateContent",
		"/v1/projects/p/locations/l/endpoints/123:streamGenerateContent",
		"/v1/projects/p/locations/l/endpoints/123:rawPredict",
		"/v1beta/tunedModels/mine:generateContent",
	} {
		e := exchange{path: path, request: geminiRequest, contentType: "application/json", response: geminiAnswer}
		e.opts = []quota.Option{quota.WithModel(func(*http.Request) string { return "std" })}
		assert.Equal(t, 87, e.viaTransport(t).micros, path)
	}
}

func TestManagingOperationsAndBatchesIsFree(t *testing.T) {
	const operation = `{"name":"models/std/operations/1"}`
	poll := exchange{path: vertexModels + "std:fetchPredictOperation", request: `{"operationName":"1"}`, contentType: "application/json", response: operation}
	for way, r := range poll.bothWays(t) {
		assert.Equal(t, receipt{}, r, way)
	}
	poll.response = `{"answer":"hi"}`
	assert.NotZero(t, poll.viaProxy(t).micros, "a client must not get a free answer by choosing the path")

	for path, problems := range map[string]string{
		vertexModels + "std/operations/1:cancel":    "",
		"/v1beta/batches/1:cancel":                  "",
		"/v1beta/models/std:batchGenerateContent":   "quota/batch_not_charged",
		"/v1beta/models/std:asyncBatchEmbedContent": "quota/batch_not_charged",
		"/v1/messages/batches":                      "quota/batch_not_charged",
	} {
		e := exchange{path: path, request: "{}", contentType: "application/json", response: operation}
		assert.Equal(t, receipt{problems: problems}, e.viaTransport(t), path)
	}
}

func TestBatchOutsideAGuardPassesThroughTheTransport(t *testing.T) {
	const request, batch = `{"input_file_id":"file-1"}`, `{"id":"batch-1"}`
	p := newProvider(t, func(w http.ResponseWriter, r *http.Request) {
		received, _ := io.ReadAll(r.Body)
		assert.Equal(t, request, string(received))
		sendsJSON(batch)(w, r)
	})

	response := p.call(t.Context(), request, path("/v1/batches"))
	assert.NoError(t, response.Err)
	assert.Equal(t, batch, response.Text)
}

func TestEmbeddingIsChargedNoOutput(t *testing.T) {
	text := `"` + strings.Repeat("four", 10) + `"`
	content := `{"content":{"parts":[{"text":` + text + `}]}}`

	for _, tt := range []struct {
		path, request, response string
		estimated               bool
	}{
		{"/v1beta/models/std:batchEmbedContents", `{"requests":[` + content + `]}`, `{"embeddings":[{"values":[0.1]}]}`, true},
		{"/v1beta/models/std:embedContent", content, `{"embedding":{"values":[0.1]}}`, true},
		{vertexModels + "std:embedContent", content, `{"embedding":{"values":[0.1]},"usageMetadata":{"promptTokenCount":10}}`, false},
		{vertexModels + "std:predict", `{"instances":[{"content":` + text + `}]}`,
			`{"predictions":[{"embeddings":{"statistics":{"token_count":4}}},{"embeddings":{"statistics":{"token_count":6}}}]}`, false},
		{"/v1/embeddings", `{"model":"std","input":` + text + `}`, `{"data":[{"object":"embedding"}],"usage":{"prompt_tokens":0,"total_tokens":0}}`, true},
		{"/v1/embeddings", `{"model":"std","input":` + text + `}`, `{"data":[{"object":"embedding"}],"usage":{"total_tokens":10}}`, false},
		{"/api/embed", `{"model":"std","input":` + text + `}`, `{"embeddings":[[0.1]],"prompt_eval_count":10}`, false},
	} {
		for way, r := range (exchange{path: tt.path, request: tt.request, contentType: "application/json", response: tt.response}).bothWays(t) {
			assert.InDelta(t, 30, r.micros, 3, "%s, %s", tt.path, way)
			assert.Equal(t, tt.estimated, r.estimated(), "%s, %s", tt.path, way)
			assert.Empty(t, r.problems, "%s, %s", tt.path, way)
		}
	}

	for _, path := range []string{"/v2/embed", "/v2/rerank"} {
		r := exchange{path: path, request: `{"model":"std","texts":["a"]}`, contentType: "application/json", response: "{}"}.viaTransport(t)
		assert.Zero(t, r.calls[0].Usage.Output, path)
	}
}

func TestGooglesResourceNameHasThePriceOfItsModel(t *testing.T) {
	for name, micros := range map[string]int{
		"models/std": 300,
		"projects/p/locations/l/publishers/google/models/std": 300,
		"accounts/other/models/std":                           0, // unknown_model
	} {
		e := exchange{
			path: "/v1beta/cachedContents", request: `{"model":"` + name + `",` + geminiRequest[1:],
			contentType: "application/json", response: `{"name":"cachedContents/1","usageMetadata":{"totalTokenCount":100}}`,
		}
		for way, r := range e.bothWays(t) {
			assert.Equal(t, micros, r.micros, "%s, %s", name, way)
		}
	}
}

func TestUsageThatOpenRouterAlwaysSendsIsNotHidden(t *testing.T) {
	const all = hi + stop + used9 + done
	transport := quota.Transport(roundTripper(func(r *http.Request) (*http.Response, error) {
		w := httptest.NewRecorder()
		streams(all)(w, r)
		return w.Result(), nil
	}))
	ctx := inJob(t, transportBudget(t, memlock.New(), plenty), plenty)
	r := httptest.NewRequestWithContext(ctx, http.MethodPost, "https://openrouter.ai/api/v1/chat/completions", strings.NewReader(streamRequest))
	assert.Equal(t, all, sitetest.Read(transport.RoundTrip(r)).Text)
}
