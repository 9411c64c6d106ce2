package modelapi

import "fmt"

// Gemini is Google's generateContent and streamGenerateContent.
var Gemini = &API{
	newReader:   func() eventReader { return new(geminiEvent) },
	readRequest: (*requestReader).collectGemini,
	errorEvent:  geminiError,
}

// geminiError sends the error twice. Google's Go client expects the error without a field name, and
// other clients skip such a line. Google's JavaScript client skips an event that has a name.
func geminiError(f Failure) []byte {
	data := fmt.Sprintf(`{"error":{"code":%d,"message":%s,"status":%s}}`, f.Status, quote(f.Message), quote(f.Reason))
	return fmt.Appendf(nil, "%s\n\ndata: %[1]s\n\n", data)
}

// collectGemini accepts both spellings of each name, as the JSON mapping of protobuf does.
func (q *requestReader) collectGemini(v value) {
	switch string(v.Path) {
	case ".contents.#.parts", ".contents.parts":
		q.generates = true
		q.prompt.add(v.content)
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
	recognised bool
	blocked    bool // the prompt was rejected, so no candidate will follow
	candidates choices
	usage      usage

	// The current element of a list of tokens by modality.
	isAudio, isImage bool
	tokens           counter
}

func (e *geminiEvent) reset() { *e = geminiEvent{candidates: e.candidates.emptied()} }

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
		e.candidates.current.finished = number > 0 || v.hasText() && !v.is("FINISH_REASON_UNSPECIFIED")
	case ".candidates.#":
		e.candidates.endChoice(v)
	case ".promptFeedback.blockReason":
		number, _ := v.count()
		e.recognised, e.blocked = true, number > 0 || v.hasText()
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
	case ".usageMetadata.promptTokensDetails.#.modality", ".usageMetadata.candidatesTokensDetails.#.modality":
		e.isAudio, e.isImage = v.is("AUDIO"), v.is("IMAGE")
	case ".usageMetadata.promptTokensDetails.#.tokenCount", ".usageMetadata.candidatesTokensDetails.#.tokenCount":
		e.tokens.read(v)
	case ".usageMetadata.promptTokensDetails.#":
		e.endModality(AudioInput, e.isAudio)
	case ".usageMetadata.candidatesTokensDetails.#":
		if e.isImage {
			e.endModality(ImageOutput, true)
		} else {
			e.endModality(AudioOutput, e.isAudio)
		}
	case ".candidates.#.groundingMetadata.webSearchQueries.#":
		e.usage.details[Searches].add(counter{1, true})
	}
}

// endModality adds the tokens of the current element to d, if the element matches.
func (e *geminiEvent) endModality(d Detail, matches bool) {
	if matches {
		e.usage.details[d].add(e.tokens)
	}
	e.isAudio, e.isImage, e.tokens = false, false, counter{}
}

func (e *geminiEvent) apply(_ *envelope, p *progress) bool {
	p.report(&e.usage)
	if e.recognised {
		p.addChoices(&e.candidates)
		p.canEnd = e.blocked || len(p.finished) > 0 // the stream has no end marker
	}
	return e.recognised
}
