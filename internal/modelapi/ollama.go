package modelapi

import "github.com/reqlock/reqlock/internal/base/jsonscan"

// Ollama is Ollama's /api/chat, /api/generate and /api/embed.
var Ollama = &API{
	newReader:   func() eventReader { return new(ollamaEvent) },
	readRequest: (*requestReader).collectOllama,
}

// collectOllama reads the members that Chat Completions does not share.
func (q *requestReader) collectOllama(v value) {
	switch string(v.Path) {
	case ".options.num_predict":
		if n, _ := v.count(); n > 0 { // Other values set no limit.
			q.readMaxOutput(v)
		}
	case ".images.#", ".messages.#.images.#":
		q.prompt.tokens += MediaTokens
	}
}

// An ollamaEvent is a line of a stream or a whole body. Both have the same shape.
type ollamaEvent struct {
	hasModel  bool
	hasAnswer bool
	hasDone   bool
	done      bool
	output    content
	usage     usage
}

func (e *ollamaEvent) reset() { *e = ollamaEvent{} }

func (e *ollamaEvent) collect(v value, h *hints) {
	switch string(v.Path) {
	case ".message.tool_calls":
		h.awaitsTool = true
	case ".message.content":
		h.awaitsTool = h.awaitsTool && !v.hasText()
	case ".model":
		e.hasModel = true
	case ".done":
		e.hasDone = true
		e.done = v.Kind == jsonscan.True
	case ".message":
		e.hasAnswer = e.hasAnswer || v.isObject()
		e.output.add(v.content)
	case ".response", ".thinking":
		e.hasAnswer = e.hasAnswer || v.Kind == jsonscan.String
		e.output.add(v.content)
	case ".prompt_eval_count":
		e.usage.input.read(v)
	case ".prompt_eval_cached_count":
		e.usage.cacheRead.read(v)
	case ".eval_count":
		e.usage.output.read(v)
	}
}

func (e *ollamaEvent) apply(env *envelope, p *progress) bool {
	identifies := e.hasModel && e.hasAnswer
	isChunk := e.hasDone && (p.api == Ollama || identifies)
	if !isChunk && e.usage.isZero() {
		p.failed = p.failed || (p.api == Ollama && env.errorText)
		return false
	}

	if p.sawEndMarker { // The API has no start event.
		p.beginResponse()
	}
	p.addOutput(e.output)
	p.paused = p.awaitsTool
	p.report(&e.usage)

	p.embedding = !e.hasDone // Embeddings have no member "done".
	p.sawEndMarker = e.done || p.embedding
	return true
}
