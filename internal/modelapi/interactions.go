package modelapi

import (
	"bytes"
	"fmt"
	"net/http"
	"path"
	"strings"

	"github.com/reqlock/reqlock/internal/base/jsonscan"
)

// Interactions is Google's Interactions API.
var Interactions = &API{
	newReader:   func() eventReader { return new(interactionEvent) },
	routes:      []string{"/interactions"},
	readRequest: (*requestReader).collectInteractions,
	fetches:     fetchesInteraction,
	errorEvent:  interactionError,
}

func fetchesInteraction(r *http.Request, id string) bool {
	if r.Method != http.MethodGet {
		return pathEndsWith(r, "/"+id+"/cancel")
	}
	if id == "" { // A resumed stream does not start with its ID.
		return strings.HasSuffix(path.Dir(r.URL.Path), "/interactions")
	}
	return pathEndsWith(r, "/"+id)
}

func interactionError(f Failure) []byte {
	const event = "event: error\n" + `data: {"event_type":"error","error":{"code":%s,"message":%s}}` + "\n\n"
	return fmt.Appendf(nil, event, quote(f.Reason), quote(f.Message))
}

// collectInteractions reads the members that Responses and Gemini do not share.
func (q *requestReader) collectInteractions(v value) {
	switch string(v.Path) {
	case ".input.type": // a single part
		q.hasInput = true
	case ".input.mime_type", ".input.#.mime_type", ".input.#.content.#.mime_type":
		q.prompt.tokens += MediaTokens
	case ".input.#.result": // In Responses, this member is an image in base64.
		if v.Kind != jsonscan.String || bytes.ContainsAny(v.Text, " {") {
			q.prompt.add(v.asJSON())
		}
	case ".previous_interaction_id":
		q.hasInput = q.hasInput || v.hasText()
		q.readStoredInput(v)
	}
}

// An interactionEvent is a stream event or a whole body.
type interactionEvent struct {
	eventType     []byte
	id            []byte
	status        []byte
	isInteraction bool // the body is an interaction, or the event contains one
	hasIndex      bool
	deltaHasType  bool
	isThought     bool // the current step or delta is a thought
	isAnswer      bool // the step that starts can be the last one

	answer, thoughts content
	usage            usage
	element          detailList
}

func (e *interactionEvent) reset() {
	eventType, id, status := e.eventType[:0], e.id[:0], e.status[:0]
	*e = interactionEvent{}
	e.eventType, e.id, e.status = eventType, id, status
}

func (e *interactionEvent) collect(v value, h *hints) {
	switch string(v.Path) {
	case ".event_type":
		e.eventType = append(e.eventType[:0], v.Text...)
	case ".object":
		e.isInteraction = v.is("interaction")
	case ".interaction":
		e.isInteraction = v.isObject()
	case ".interaction.model":
		h.readModel(v)
	case ".id", ".interaction.id":
		e.id = append(e.id[:0], v.Text...)
	case ".status", ".interaction.status":
		e.status = append(e.status[:0], v.Text...)
	case ".index":
		e.hasIndex = true
	case ".step.type", ".steps.#.type":
		e.isThought = v.is("thought")
		e.isAnswer = v.is("model_output") || v.is("function_call")
	case ".delta.type":
		e.isThought = v.is("thought_summary")
		e.deltaHasType = true
	case ".delta", ".step", ".steps.#":
		if e.isThought {
			e.thoughts.add(v.content)
		} else {
			e.answer.add(v.content)
		}
	default:
		if v.Depth > 1 {
			e.collectUsage(v)
		}
	}
}

func (e *interactionEvent) collectUsage(v value) {
	inner, _ := cutPath(v.Path, ".interaction")
	name, ok := cutPath(inner, ".usage.")
	if !ok {
		name, _ = cutPath(v.Path, ".metadata.total_usage.")
	}

	switch u := &e.usage; string(name) {
	case "total_input_tokens": // includes cached tokens
		u.input.read(v)
	case "total_cached_tokens":
		u.cacheRead.read(v)
	case "total_tool_use_tokens":
		u.toolInput.read(v)
	case "total_output_tokens": // excludes thoughts
		u.output.read(v)
	case "total_thought_tokens":
		u.reasoning.read(v)
	case "total_tokens":
		u.total.read(v)
	case "input_tokens_by_modality.#.modality":
		e.element.selectIf(v.is("audio"), AudioInput)
	case "output_tokens_by_modality.#.modality":
		e.element.selectIf(v.is("audio"), AudioOutput)
		e.element.selectIf(v.is("image"), ImageOutput)
	case "grounding_tool_count.#.type":
		e.element.selectIf(v.is("google_search"), Searches)
	case "input_tokens_by_modality.#.tokens", "output_tokens_by_modality.#.tokens", "grounding_tool_count.#.count":
		e.element.count.read(v)
	case "input_tokens_by_modality.#", "output_tokens_by_modality.#", "grounding_tool_count.#":
		e.element.end(u)
	}
}

func (e *interactionEvent) apply(env *envelope, p *progress) bool {
	if p.api != Interactions && !e.identifies(env) {
		return false
	}

	p.addOutput(e.answer)
	p.addThoughts(e.thoughts)

	switch string(e.eventType) {
	case "interaction.created":
		p.beginResponse()
		p.id = string(e.id)
	case "step.start":
		p.beginPart(e.isAnswer)
	case "step.delta":
		p.hasUnsized = true // The delta can be an image, for example.
	case "step.stop":
		p.endPart()
	case "interaction.completed":
		p.sawEndMarker = true
		e.end(p)
		return true
	}

	if env.streamed {
		p.reportSoFar(&e.usage)
	} else {
		e.end(p)
	}
	return true
}

// end applies an interaction that a body or the last event contains.
func (e *interactionEvent) end(p *progress) {
	p.id = string(e.id)
	p.report(&e.usage)
	switch string(e.status) {
	case "failed":
		p.failed = true
	case "cancelled":
		p.failed = true
		p.cancelled = true
	case "queued", "in_progress":
		p.background = true
	}
	p.awaitsTool = bytes.HasPrefix(e.status, []byte("requires_")) // a tool's result or a continuation
}

// identifies needs more than the type of an event, because applications use such names too.
func (e *interactionEvent) identifies(env *envelope) bool {
	if !env.streamed {
		return len(e.status) > 0 && (e.isInteraction || e.usage.input.reported)
	}
	switch string(e.eventType) {
	case "interaction.created", "interaction.completed":
		return e.isInteraction
	case "step.delta":
		return e.hasIndex && e.deltaHasType
	}
	return false
}
