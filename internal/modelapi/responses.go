package modelapi

import (
	"bytes"
	"net/http"
	"path"
	"strings"

	"github.com/reqlock/reqlock/internal/base/jsonscan"
)

// Responses is OpenAI's Responses API.
var Responses = &API{
	newReader:   func() eventReader { return new(responsesEvent) },
	routes:      []string{"/responses"},
	readRequest: (*requestReader).collectResponses,
	fetches:     fetchesResponse,
}

func fetchesResponse(r *http.Request, id string) bool {
	if r.Method != http.MethodGet {
		return pathEndsWith(r, "/"+id+"/cancel")
	}
	dir, name := path.Split(r.URL.Path)
	if strings.HasSuffix(dir, "/responses/") && strings.HasPrefix(name, "resp_") {
		return true // A resumed stream does not start with its ID.
	}
	return id != "" && strings.Contains(r.URL.Path+"/", "/"+id+"/")
}

// collectResponses reads the members of a request to the Responses API.
func (q *requestReader) collectResponses(v value) {
	switch string(v.Path) {
	case ".input":
		q.hasInput = q.hasInput || v.isTextOrArray()
		q.prompt.add(v.content)
	case ".instructions":
		q.prompt.add(v.content)
	case ".prompt": // an object refers to a stored prompt
		q.generates = q.generates || v.isObject()
	case ".previous_response_id":
		q.hasInput = q.hasInput || v.hasText()
		q.readStoredInput(v)
	case ".conversation", ".prompt.id":
		q.readStoredInput(v)
	case ".input.#.type":
		q.storedInput = q.storedInput || v.is("item_reference")
	case ".max_output_tokens":
		q.readMaxOutput(v)
	}
}

// A responsesEvent is a stream event or a whole body.
type responsesEvent struct {
	isResponse bool // "object" is "response"
	numbered   bool // the event has a sequence number or refers to an output item
	failed     bool
	running    bool
	background bool
	interim    bool // the model continues after the output item of this event
	id         []byte
	output     content
	usage      usage
}

func (e *responsesEvent) reset() { *e = responsesEvent{id: e.id[:0]} }

func (e *responsesEvent) collect(v value, h *hints) {
	switch string(v.Path) {
	case ".response.model":
		h.readModel(v)
	case ".item.type":
		h.awaitsTool = !v.is("message")
		switch string(v.Text) {
		case "reasoning", "compaction", "web_search_call", "file_search_call", "code_interpreter_call", "mcp_call", "mcp_list_tools":
			e.interim = true
		}
	case ".object":
		e.isResponse = v.is("response")
	case ".sequence_number", ".output_index":
		e.numbered = true
	case ".status", ".response.status":
		e.failed = v.is("failed")
		e.running = v.is("queued") || v.is("in_progress")
	case ".output", ".delta":
		e.output = v.content
	case ".id", ".response.id":
		e.id = append(e.id[:0], v.Text...)
	case ".output.#.type", ".response.output.#.type":
		if v.is("web_search_call") {
			e.usage.details[Searches].add(counter{1, true})
		}
	case ".response.background":
		e.background = v.Kind == jsonscan.True
	default:
		path, _ := cutPath(v.Path, ".response")
		if name, ok := cutPath(path, ".usage."); ok {
			e.usage.readOpenAI(name, v)
		}
	}
}

func (e *responsesEvent) apply(env *envelope, p *progress) bool {
	if e.isResponse && !env.streamed {
		p.addOutput(e.output)
		p.report(&e.usage)
		p.id = string(e.id)
		p.failed = e.failed
		p.background = e.running
		return true
	}

	name, ok := bytes.CutPrefix(env.eventType, []byte("response."))
	if !ok {
		return false
	}

	recognised := true
	switch string(name) {
	case "created":
		p.beginResponse()
		p.id = string(e.id)
		p.background = e.background
	case "completed", "incomplete", "done": // incomplete: a token limit or filter ended the answer
		p.sawEndMarker = true
		p.failed = p.failed || e.failed
	case "failed":
		p.sawEndMarker = true
		p.failed = true
	case "queued", "in_progress":
		// These events identify the API, but have no output.
	case "output_item.added":
		p.paused = false
	case "output_item.done":
		p.paused = !e.interim
		p.hasUnsized = p.hasUnsized || p.awaitsTool
	case "output_text.done", "refusal.done", "function_call_arguments.done", "custom_tool_call_input.done":
		recognised = e.numbered
		p.paused = true
	case "audio.delta", "output_audio.delta", "image_generation_call.partial_image":
		p.hasUnsized = true
	case "output_text.delta", "function_call_arguments.delta", "reasoning_summary_text.delta":
		p.addOutput(e.output)
	default: // a rarer event, or an application's own event with a similar name
		recognised = e.numbered
		if bytes.HasSuffix(name, []byte(".delta")) {
			p.addOutput(e.output)
		}
	}

	p.known = true
	p.report(&e.usage)
	return recognised
}
