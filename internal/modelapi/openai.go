package modelapi

import (
	"bytes"
	"net/http"
	"slices"
	"strings"

	"github.com/reqlock/reqlock/internal/base/jsonscan"
)

// Chat is OpenAI's Chat Completions, Completions and Embeddings.
var Chat = &API{
	newReader:    func() eventReader { return new(chatEvent) },
	routes:       []string{"/completions", "/embeddings"},
	readRequest:  (*requestReader).collectChat,
	fetches:      fetchesCompletion,
	endsWithDone: true,
}

func fetchesCompletion(r *http.Request, id string) bool {
	return r.Method == http.MethodGet && id != "" && pathEndsWith(r, "/completions/"+id)
}

// chatRequest holds the members of a request that only these APIs need.
type chatRequest struct {
	hasMessages  bool
	hasPrompt    bool
	hasMaxTokens bool
	prompts      int64 // prompts in a batch
	batchInput   bool  // "input" is a list of texts or token IDs
	options      streamOptions
}

// collectChat reads the members of a request to Chat Completions, or to the older Completions API.
func (q *requestReader) collectChat(v value) {
	c := &q.chat
	switch string(v.Path) {
	case ".messages":
		c.hasMessages = c.hasMessages || v.isArray()
		q.prompt.add(v.content)
	case ".prompt":
		c.hasPrompt = c.hasPrompt || v.isTextOrArray()
		q.prompt.add(v.content)
	case ".prompt.#":
		if v.isTextOrArray() { // a number is one token of a single prompt
			c.prompts++
		}
	case ".input.#":
		c.batchInput = !v.isObject()
	case ".max_tokens":
		c.hasMaxTokens = true
		q.readMaxOutput(v)
	case ".max_completion_tokens":
		q.readMaxOutput(v)
	case ".n", ".best_of":
		q.readAnswers(v)
	case "":
		q.generates = q.generates || c.hasMessages || c.hasPrompt
	}
	c.options.collect(v)
}

func (q *requestReader) isEmbedding(r *http.Request) bool {
	if q.generates || q.stream {
		return false
	}
	hasEmbeddingInput := q.chat.batchInput || q.embeds
	return hasEmbeddingInput || strings.Contains(strings.ToLower(q.model.name), "embed") || HasNoOutput(r)
}

// acceptsStreamOptions reports whether the request is for Chat Completions or Completions.
// A "prompt" alone does not show that, because image and video APIs have one too.
func (q *requestReader) acceptsStreamOptions(r *http.Request) bool {
	if r != nil && r.URL != nil && r.URL.Hostname() == "openrouter.ai" {
		return false // OpenRouter always sends the usage, so its chunk must not be hidden.
	}
	if pathEndsWith(r, "/completions") || q.chat.options.present {
		return q.chat.hasMessages || q.chat.hasPrompt
	}
	const cohereChat = "/v2/chat"
	return q.chat.hasMessages && !q.mayBeAnthropic(r) && !pathEndsWith(r, cohereChat)
}

// failureReasons are the values of finish_reason for an answer that the provider has failed to
// complete. A limit, a filter or an unknown reason is not a failure.
var failureReasons = []string{
	"error",
	"abort",                        // vLLM
	"aborted",                      // DeepSeek
	"insufficient_system_resource", // DeepSeek
	"network_error",                // Z.ai
}

// A chatEvent is a chunk or a whole body. It also supplies the usage of unknown APIs, because
// many of them report usage in the same way.
type chatEvent struct {
	id         []byte
	recognised bool
	embedding  bool
	noChoices  bool // "choices" is empty or null
	hasUsage   bool
	failed     bool
	endsCall   bool // the chunk can have the end of a tool call's arguments
	choices    choices
	usage      usage
}

func (e *chatEvent) reset() {
	id, choices := e.id[:0], e.choices.emptied()
	*e = chatEvent{}
	e.id, e.choices = id, choices
}

func (e *chatEvent) collect(v value, _ *hints) {
	switch string(v.Path) {
	case ".object":
		e.recognised = e.recognised || v.is("chat.completion.chunk") || v.is("chat.completion") || v.is("text_completion")
	case ".choices.#.index":
		e.choices.current.index, _ = v.count()
	case ".choices.#.finish_reason":
		e.choices.current.finished = v.hasText()
		e.failed = e.failed || slices.ContainsFunc(failureReasons, v.is)
	case ".choices.#.delta.tool_calls.#.function.arguments":
		e.endsCall = v.Len > jsonscan.MaxText || bytes.HasSuffix(v.Text, []byte("}"))
	case ".choices.#":
		e.recognised = e.recognised || v.isObject()
		e.choices.endChoice(v)
	case ".choices":
		empty := v.isArray() && v.Len == 0
		e.recognised = e.recognised || empty
		e.noChoices = empty || v.Kind == jsonscan.Null
	case ".data.#.object":
		e.embedding = e.embedding || v.is("embedding")
	case ".usage":
		e.hasUsage = v.isObject()
	case ".id":
		e.id = append(e.id[:0], v.Text...)
	default:
		path, _ := cutPath(v.Path, ".x_groq")
		path, _ = cutPath(path, ".choices.#") // Kimi
		if name, ok := cutPath(path, ".usage."); ok {
			e.usage.readOpenAI(name, v)
		}
	}
}

func (e *chatEvent) apply(env *envelope, p *progress) bool {
	if e.recognised && !env.streamed {
		p.id = string(e.id)
	}
	if e.recognised {
		p.addChoices(&e.choices)
		p.failed = p.failed || e.failed
		p.paused = p.paused || e.endsCall
	}
	if e.embedding {
		p.known = true
		p.embedding = true
	}

	e.usage.placeCache()
	p.report(&e.usage)
	p.usageOnly = e.noChoices && e.hasUsage

	if p.sawEndMarker {
		p.continuedAfterDone = true
		p.sawEndMarker = false
	}

	// Some providers omit [DONE], so a chunk can be the last event. Another event cannot.
	isChunk := e.recognised || e.hasUsage
	p.endMarkerOptional = !p.continuedAfterDone && len(p.choiceFinished) > 0 && isChunk
	return e.recognised
}
