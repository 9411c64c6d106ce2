package modelapi

import (
	"bytes"
	"fmt"
)

// Vercel is the UI message stream of Vercel's AI SDK.
var Vercel = &API{
	newReader:    func() eventReader { return new(vercelEvent) },
	header:       "X-Vercel-Ai-Ui-Message-Stream",
	endsWithDone: true,
	errorEvent:   vercelError,
}

func vercelError(f Failure) []byte {
	data := fmt.Sprintf(`{"type":"error","errorText":%s}`, quote(f.Reason+": "+f.Message))
	return fmt.Appendf(nil, "event: error\ndata: %s\n\n", data)
}

// A vercelEvent is a UI message chunk.
type vercelEvent struct {
	hasID        bool // the chunk refers to a text part or a tool call
	failed       bool
	hasErrorText bool
	delta        content
	input        content // whole input of a tool call
	usage        usage

	streamsInput bool // an earlier chunk had a part of a tool's input
}

func (e *vercelEvent) reset() { *e = vercelEvent{streamsInput: e.streamsInput} }

func (e *vercelEvent) collect(v value, _ *hints) {
	switch string(v.Path) {
	case ".id", ".toolCallId":
		e.hasID = true
	case ".delta", ".inputTextDelta":
		e.delta = v.content
	case ".input":
		e.input = v.asJSON()
	case ".errorText":
		e.hasErrorText = true
	case ".finishReason":
		e.failed = v.is("error")
	default:
		if name, ok := cutPath(v.Path, ".messageMetadata."); ok {
			e.readMetadata(name, v)
		} else if name, ok := cutPath(v.Path, ".usage."); ok {
			e.usage.readOpenAI(name, v)
		}
	}
}

// readMetadata reads the SDK's usage object. The protocol has no usage, but applications put
// that object into the metadata.
func (e *vercelEvent) readMetadata(name []byte, v value) {
	name = bytes.TrimPrefix(bytes.TrimPrefix(name, []byte("usage.")), []byte("totalUsage."))
	switch string(name) {
	case "inputTokens":
		e.usage.input.read(v)
	case "cachedInputTokens", "inputTokenDetails.cacheReadTokens":
		e.usage.cacheRead.read(v)
	case "inputTokenDetails.cacheWriteTokens":
		e.usage.cacheWrite.read(v)
	case "outputTokens":
		e.usage.output.read(v)
	case "totalTokens":
		e.usage.total.read(v)
	}
}

func (e *vercelEvent) apply(env *envelope, p *progress) bool {
	if p.api != Vercel && !e.identifies(env) {
		return false
	}

	switch string(env.eventType) {
	case "start", "start-step":
		p.sawEndMarker = false
		p.paused = false
	case "text-end":
		p.paused = true
	case "text-delta", "reasoning-delta":
		p.addOutput(e.delta)
	case "tool-input-delta":
		p.addOutput(e.delta)
		e.streamsInput = true
	case "tool-input-available", "tool-input-error":
		if !e.streamsInput {
			p.addOutput(e.input)
		}
		p.paused = true
	case "finish":
		p.sawEndMarker = true
		p.failed = p.failed || e.failed
	case "abort":
		p.failed = true
		p.cancelled = true
	}

	e.usage.placeCache()
	if e.usage.cachedTokens() > e.usage.input.n { // Version 5 passes on Anthropic's counts, which exclude the cache.
		e.usage.addCacheToInput()
	}
	p.report(&e.usage)
	return true
}

// identifies ignores types such as "start", which applications also use for their own events.
func (e *vercelEvent) identifies(env *envelope) bool {
	switch string(env.eventType) {
	case "error":
		return env.streamed && e.hasErrorText
	case "start-step":
		return env.streamed
	case "text-start", "text-delta", "reasoning-start", "reasoning-delta", "tool-input-start", "tool-input-available":
		return env.streamed && e.hasID
	}
	return false
}
