package modelapi

import (
	"fmt"

	"github.com/reqlock/reqlock/internal/base/jsonscan"
)

// Gemini is Google's generateContent, streamGenerateContent and embedContent.
var Gemini = &API{
	newReader: func() eventReader { return new(geminiEvent) },
	routes: []string{
		":generateContent", ":streamGenerateContent", ":embedContent", ":batchEmbedContents",
		":predict", ":predictLongRunning", ":rawPredict", ":streamRawPredict",
	},
	readRequest: (*requestReader).collectGemini,
	errorEvent:  geminiError,
}

// geminiError sends the error twice. Google's Go client expects the error without a field name, and
// other clients skip such a line. Google's JavaScript client skips an event that has a name.
func geminiError(f Failure) []byte {
	data := fmt.Sprintf(`{"error":{"code":%d,"message":%s,"status":%s}}`, f.Status, quote(f.Message), quote(f.Reason))
	return fmt.Appendf(nil, "%s\n\ndata: %[1]s\n\n", data)
}

// collectGemini reads the members of a request to Gemini. It accepts both spellings of each name,
// as the JSON mapping of protobuf does.
func (q *requestReader) collectGemini(v value) {
	switch string(v.Path) {
	case ".contents.#.parts", ".contents.parts":
		q.generates = true
		q.prompt.add(v.content)
	case ".content.parts", ".requests.#.content.parts":
		q.hasInput = true
		q.prompt.add(v.content)
	case ".instances.#.content":
		q.hasInput = true
		q.embeds = true
		q.prompt.add(v.content)
	case ".cachedContent", ".cached_content":
		q.readStoredInput(v)
	case ".systemInstruction", ".system_instruction":
		q.prompt.add(v.content)
	case ".generationConfig.maxOutputTokens", ".generationConfig.max_output_tokens",
		".generation_config.maxOutputTokens", ".generation_config.max_output_tokens":
		q.readMaxOutput(v)
	case ".generationConfig.candidateCount", ".generationConfig.candidate_count",
		".generation_config.candidateCount", ".generation_config.candidate_count":
		q.readAnswers(v)
	}
}

// A geminiEvent is a chunk or a whole body. Both have the same shape.
type geminiEvent struct {
	recognised       bool
	blocked          bool // the prompt was rejected, so no candidate will follow
	embedding        bool
	candidates       choices
	isThought        bool    // the current part is a thought
	answer, thoughts content // answer covers only the current candidate
	usage            usage
	modalities       detailList
}

func (e *geminiEvent) reset() {
	candidates := e.candidates.emptied()
	*e = geminiEvent{}
	e.candidates = candidates
}

func (e *geminiEvent) collect(v value, h *hints) {
	switch string(v.Path) {
	case ".modelVersion":
		h.readModel(v)

	case ".candidates.#.content.parts.#.functionCall":
		h.awaitsTool = true
	case ".candidates.#.content.parts.#.text":
		h.awaitsTool = h.awaitsTool && !v.hasText()
	case ".candidates.#.content.parts", ".candidates.#.content.role":
		e.recognised = true
	case ".candidates.#.index":
		e.candidates.current.index, _ = v.count()
	case ".candidates.#.finishReason":
		e.recognised = true
		number, _ := v.count() // clients can ask for enums as numbers
		e.candidates.current.finished = number > 0 || (v.hasText() && !v.is("FINISH_REASON_UNSPECIFIED"))
	case ".candidates.#":
		v.content = e.answer
		e.answer = content{}
		e.candidates.endChoice(v)
	case ".candidates.#.content.parts.#.thought":
		e.isThought = v.Kind == jsonscan.True
	case ".candidates.#.content.parts.#":
		if e.isThought {
			e.thoughts.add(v.content)
		} else {
			e.answer.add(v.content)
		}
		e.isThought = false

	case ".embedding.values", ".embeddings.#.values", ".predictions.#.embeddings.values":
		e.embedding = true
	case ".predictions.#.embeddings.statistics.token_count":
		var tokens counter
		tokens.read(v)
		e.usage.input.add(tokens)
		e.embedding = true

	case ".promptFeedback.blockReason":
		number, _ := v.count()
		e.recognised = true
		e.blocked = number > 0 || v.hasText()

	case ".usageMetadata.promptTokenCount": // includes cached tokens
		e.usage.input.read(v)
	case ".usageMetadata.cachedContentTokenCount":
		e.usage.cacheRead.read(v)
	case ".usageMetadata.toolUsePromptTokenCount":
		e.usage.toolInput.read(v)
	case ".usageMetadata.candidatesTokenCount": // excludes thoughts
		e.usage.output.read(v)
	case ".usageMetadata.thoughtsTokenCount":
		e.usage.reasoning.read(v)
	case ".usageMetadata.totalTokenCount":
		e.usage.total.read(v)
	case ".usageMetadata.promptTokensDetails.#.modality":
		e.modalities.selectIf(v.is("AUDIO"), AudioInput)
	case ".usageMetadata.candidatesTokensDetails.#.modality":
		e.modalities.selectIf(v.is("AUDIO"), AudioOutput)
		e.modalities.selectIf(v.is("IMAGE"), ImageOutput)
	case ".usageMetadata.promptTokensDetails.#.tokenCount", ".usageMetadata.candidatesTokensDetails.#.tokenCount":
		e.modalities.count.read(v)
	case ".usageMetadata.promptTokensDetails.#", ".usageMetadata.candidatesTokensDetails.#":
		e.modalities.end(&e.usage)
	case ".candidates.#.groundingMetadata.webSearchQueries.#":
		e.usage.details[Searches].add(counter{1, true})
	}
}

func (e *geminiEvent) apply(_ *envelope, p *progress) bool {
	if e.recognised {
		p.addChoices(&e.candidates)
		p.addThoughts(e.thoughts)
		p.endMarkerOptional = e.blocked || len(p.choiceFinished) > 0 // the stream has no end marker
		p.paused = p.awaitsTool
	}
	if e.embedding {
		p.known = true
		p.embedding = true
	}
	p.report(&e.usage)
	return e.recognised
}
