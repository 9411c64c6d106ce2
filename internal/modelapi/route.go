package modelapi

import (
	"bytes"
	"io"
	"mime"
	"mime/multipart"
	"net/http"
	"path"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/reqlock/reqlock/internal/base/jsonscan"
)

// This file finds out which model a request calls, if it calls one.

func pathEndsWith(r *http.Request, suffixes ...string) bool {
	return r != nil && r.URL != nil && slices.ContainsFunc(suffixes, func(suffix string) bool {
		return strings.HasSuffix(strings.TrimSuffix(r.URL.Path, "/"), suffix)
	})
}

// ListsModels reports whether r asks for the list of models.
func ListsModels(r *http.Request) bool {
	return r.Method == http.MethodGet && r.ContentLength == 0 && pathEndsWith(r, "/models", "/api/tags")
}

// CountsTokens reports whether r is for a route that only counts the tokens of a prompt.
func CountsTokens(r *http.Request) bool {
	return pathEndsWith(r, "/count_tokens", "/count-tokens", "/count-tokens:rawPredict", ":countTokens", ":computeTokens",
		"/responses/input_tokens", "/tokenize")
}

// HasModelRoute reports whether the path of r belongs to a route that runs a model.
func HasModelRoute(r *http.Request) bool {
	hasRoute := func(api *API) bool { return pathEndsWith(r, api.routes...) }
	return modelInPath(r) != "" || slices.ContainsFunc(apis, hasRoute) || pathEndsWith(r, "/embed", "/rerank",
		"/audio/transcriptions", "/audio/translations", "/images/edits", "/images/variations", "/images/generations")
}

// IsModelAPI is like [HasModelRoute], but excludes the paths that other APIs also use.
func IsModelAPI(r *http.Request) bool {
	return pathEndsWith(r, "/completions", "/v1/responses", "/embeddings", ":generateContent") || r.Header["Anthropic-Version"] != nil
}

// HasNoOutput reports whether r is for a route whose model generates no tokens.
func HasNoOutput(r *http.Request) bool {
	return pathEndsWith(r, "/embeddings", "/embed", "/rerank", ":embedContent", ":batchEmbedContents") ||
		(pathEndsWith(r, "/invoke") && strings.Contains(BedrockModel(r), "embed"))
}

// PollsOperation reports whether r asks Vertex AI for the state of a long-running operation.
func PollsOperation(r *http.Request) bool { return pathEndsWith(r, ":fetchPredictOperation") }

// StartsBatch reports whether r creates a batch of calls, which the provider runs later.
func StartsBatch(r *http.Request) bool {
	return r.Method == http.MethodPost && pathEndsWith(r, "/v1/batches", "/messages/batches", "/batchPredictionJobs",
		":batchGenerateContent", ":asyncBatchEmbedContent")
}

// IsFree reports whether providers do not bill r itself, although r can have a prompt or a model.
func IsFree(r *http.Request) bool {
	return CountsTokens(r) || PollsOperation(r) || StartsBatch(r) || pathEndsWith(r, "/moderations", ":cancel", ":wait")
}

// IsCall reports whether r, whose body q describes, runs a model. A prompt alone does not show
// that, because other APIs have members such as "messages" and "input" too.
func (q Request) IsCall(r *http.Request) bool {
	if HasModelRoute(r) {
		return q.HasPrompt || q.model.name != "" || modelInPath(r) != ""
	}
	return (q.HasPrompt && q.model.name != "") || BedrockModel(r) != ""
}

// A modelName is the "model" member of a request body.
type modelName struct {
	name      string
	ambiguous bool // the body names different models, or name is truncated
}

// collect ignores the case of the member's name, because encoding/json does.
func (m *modelName) collect(v *jsonscan.Value) {
	if v.Depth == 1 && v.Kind == jsonscan.String && bytes.EqualFold(v.Name, []byte("model")) {
		m.set(string(v.Text), v.Len)
	}
}

func (m *modelName) set(name string, fullLength int64) {
	differs := m.name != "" && m.name != name
	m.ambiguous = m.ambiguous || differs || fullLength > jsonscan.MaxText
	m.name = name
}

// ScanForm returns a Request with the model that the multipart form in body names.
func ScanForm(h http.Header, body io.Reader) (q Request) {
	_, params, _ := mime.ParseMediaType(h.Get("Content-Type"))
	for parts := multipart.NewReader(body, params["boundary"]); ; {
		part, err := parts.NextPart()
		if err != nil {
			return q
		}
		if strings.EqualFold(part.FormName(), "model") {
			name, _ := io.ReadAll(io.LimitReader(part, jsonscan.MaxText+1)) // NextPart repeats the error
			q.model.set(string(name), int64(len(name)))
		}
	}
}

// Model returns the model that the body or the path names, or "". It also works if [ReadRequest]
// returned false. ok is false if the request names different models, or if the name is longer
// than [jsonscan.MaxText].
func (q Request) Model(r *http.Request) (name string, ok bool) {
	if name = modelInPath(r); name == "" {
		return q.model.name, !q.model.ambiguous
	}
	agree := q.model.name == "" || ShortModel(q.model.name) == name
	return name, agree && !q.model.ambiguous && len(name) <= jsonscan.MaxText
}

// ShortModel returns the model in one of Google's resource names, such as "models/gemini-2.5-pro"
// or "projects/p/locations/l/publishers/google/models/gemini-2.5-pro". Any other name stays as it is.
func ShortModel(name string) string {
	return name[len(googleParent.FindString(name)):]
}

var googleParent = regexp.MustCompile(`^((projects/[^/]+/locations/[^/]+/)?publishers/[^/]+/)?models/`)

// BedrockModel returns the model of a call such as POST /model/{model}/invoke, or "".
func BedrockModel(r *http.Request) string {
	_, call, found := strings.Cut(r.URL.Path, "/model/")
	if !found || !pathEndsWith(r, "/invoke", "/invoke-with-response-stream", "/converse", "/converse-stream") {
		return ""
	}
	return path.Dir(call)
}

// modelInPath returns the model of a call such as POST /models/gemini-2.5-pro:generateContent,
// or "". The name of a model can have a colon too, as in GET /models/llama:8b.
func modelInPath(r *http.Request) string {
	_, call, _ := strings.Cut(r.URL.Path, "/models/")
	model, method, hasMethod := strings.CutLast(call, ":")
	onlyReads := r.ContentLength == 0 && r.Method != http.MethodPost
	if !hasMethod || onlyReads || strings.ContainsFunc(method, unicode.IsDigit) {
		return ""
	}
	return model
}
