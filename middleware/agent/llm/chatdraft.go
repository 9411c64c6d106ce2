package llm

import (
	"cmp"
	"encoding/json"
	"slices"
	"strings"

	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/middleware/agent"
)

// completeFinishReasons are those of a whole answer. Providers have even more names for the other ends.
var completeFinishReasons = []string{"stop", "STOP", "tool_calls", "function_call", "tool_use", "end_turn", "eos", "eos_token", "stop_sequence"}

// A chatDraft collects the chunks of Chat Completions.
type chatDraft struct {
	text             strings.Builder
	reasoning        strings.Builder
	details          []*streamedObject
	hasOtherThoughts bool // whether thoughts have arrived that later prompts do not need

	calls       []*callDraft
	callByIndex map[int64]*callDraft // the latest call with each of the provider's indexes

	finishReason   string
	reasonIsEarly  bool // whether a part of a call has arrived after finishReason
	usageAfterCall bool // whether the usage has arrived in a later chunk than the latest part of a call
	totalTokens    int64
	outputTokens   int64
}

// A callDraft collects the parts of one call.
type callDraft struct {
	id        string
	name      string
	arguments []byte
	extra     json.RawMessage // Gemini's signature
}

func (chatAPI) newDraft() draft { return &chatDraft{callByIndex: map[int64]*callDraft{}} }

func (d *chatDraft) add(chunk gjson.Result) string {
	choice := chunk.Get("choices.0")
	delta := choice.Get("delta")

	// The usage comes first, so that a part of a call in the same chunk resets usageAfterCall.
	d.addUsage(chunk.Get("usage"))
	d.addUsage(choice.Get("usage")) // Kimi's

	continuesCalls := false
	for _, part := range delta.Get("tool_calls").Array() {
		if d.addCallPart(part) {
			continuesCalls = true
		}
	}
	d.addFinishReason(choice.Get("finish_reason").Str, continuesCalls)
	d.addReasoning(delta)

	text := textOfDelta(delta)
	d.text.WriteString(text)
	return text
}

// textOfDelta omits Mistral's thoughts, which come in a list together with its text.
func textOfDelta(delta gjson.Result) string {
	content := delta.Get("content")
	text := content.Str
	if content.IsArray() {
		for _, part := range content.Array() {
			text += part.Get("text").Str
		}
	}
	return text + delta.Get("refusal").Str
}

// addFinishReason keeps the first reason that reports a fault. A complete reason does not cover a later
// part of a call, because some servers send a reason after each call, and the next call can be cut off.
func (d *chatDraft) addFinishReason(reason string, continuesCalls bool) {
	isFinal := d.finishReason != "" && !slices.Contains(completeFinishReasons, d.finishReason)
	if !isFinal && (reason != "" || continuesCalls) {
		d.finishReason = cmp.Or(reason, d.finishReason)
		d.reasonIsEarly = reason == ""
	}
}

// addUsage keeps the largest numbers, because some servers send a running total in each chunk.
func (d *chatDraft) addUsage(usage gjson.Result) {
	if !usage.IsObject() {
		return
	}

	d.usageAfterCall = true
	d.totalTokens = max(d.totalTokens, usage.Get("total_tokens").Int())
	d.outputTokens = max(d.outputTokens, usage.Get("completion_tokens").Int())
}

// addReasoning joins the fragments of each of OpenRouter's details, because a signature covers the whole text.
func (d *chatDraft) addReasoning(delta gjson.Result) {
	d.reasoning.WriteString(delta.Get("reasoning_content").Str)
	if delta.Get("reasoning").Str != "" || delta.Get("content.0").Exists() { // Groq's or Ollama's, and Mistral's
		d.hasOtherThoughts = true
	}

	for _, detail := range delta.Get("reasoning_details").Array() {
		if !detail.IsObject() {
			continue
		}

		last := len(d.details) - 1
		if last >= 0 && continuesDetail(d.details[last], detail) {
			d.details[last].extend(detail, "text", "summary", "signature")
		} else {
			d.details = append(d.details, newStreamedObject(detail))
		}
	}
}

// continuesDetail reports whether next is a fragment of detail. A signature or encrypted data ends a detail.
func continuesDetail(detail *streamedObject, next gjson.Result) bool {
	hasEnded := detail.text("signature") != "" || detail.start.Get("data").Type != gjson.Null
	hasSame := func(name string) bool { return detail.start.Get(name).String() == next.Get(name).String() }
	return !hasEnded && hasSame("type") && hasSame("index")
}

// addCallPart reports whether part starts a call, or extends its name or its arguments.
func (d *chatDraft) addCallPart(part gjson.Result) bool {
	index := part.Get("index").Int()
	id := part.Get("id").Str
	name := part.Get("function.name").Str
	arguments := part.Get("function.arguments").String() // Some servers send an object instead of a string.

	call := d.callByIndex[index]
	startsCall := call == nil || call.endsBefore(id, name, arguments)
	if startsCall {
		call = &callDraft{id: id}
		d.calls = append(d.calls, call)
		d.callByIndex[index] = call
	}

	extendsName := name != "" && name != call.name // Some servers split the name, and others repeat it.
	if extendsName {
		call.name += name
	}
	call.arguments = append(call.arguments, arguments...)
	if extra := part.Get("extra_content"); extra.Type != gjson.Null {
		call.extra = json.RawMessage(extra.Raw)
	}
	d.usageAfterCall = false
	return startsCall || extendsName || arguments != ""
}

// endsBefore reports whether a part with the index of c starts another call. Gemini gives all
// calls the same index, and their IDs can be empty.
func (c *callDraft) endsBefore(id, name, arguments string) bool {
	if name == "" {
		return false
	}
	if id != "" {
		return id != c.id
	}
	return arguments != "" && json.Valid(c.arguments)
}

func (d *chatDraft) finish(sawDone bool) outcome {
	answer := agent.Answer{Text: d.text.String(), Tokens: d.totalTokens, ProviderState: d.state()}
	for _, call := range d.calls {
		answer.Calls = append(answer.Calls, agent.Call{Name: call.name, Arguments: string(call.arguments)})
	}
	hasOutput := d.hasOtherThoughts || d.text.Len()+d.reasoning.Len()+len(d.details)+len(d.calls) > 0
	return outcome{ending: d.ending(sawDone), answer: answer, outputTokens: d.outputTokens, hasOutput: hasOutput}
}

func (d *chatDraft) ending(sawDone bool) ending {
	// A finish reason is not the end of the stream. If the stream breaks there, a call can still lack
	// its arguments, and a tool with optional arguments would run without them.
	streamIsWhole := sawDone || d.usageAfterCall
	lacksArguments := slices.ContainsFunc(d.calls, func(call *callDraft) bool { return len(call.arguments) == 0 })

	switch {
	case d.finishReason == "", d.reasonIsEarly && !(streamIsWhole && d.hasWholeArguments()):
		return endMissing
	case strings.HasPrefix(d.finishReason, "content_filter") && d.text.Len() == 0: // Gemini and OpenRouter reject a prompt so.
		return endFiltered
	case !slices.Contains(completeFinishReasons, d.finishReason), lacksArguments && !streamIsWhole:
		return endCutOff
	}
	return endComplete
}

// hasWholeArguments reports whether the arguments of each call are JSON.
func (d *chatDraft) hasWholeArguments() bool {
	return !slices.ContainsFunc(d.calls, func(call *callDraft) bool { return !json.Valid(call.arguments) })
}

// state returns the JSON of a chatState, or nil if the provider has sent no thoughts.
func (d *chatDraft) state() []byte {
	state := chatState{Reasoning: d.reasoning.String(), Extras: map[int]json.RawMessage{}, CallIDs: map[int]string{}}
	for _, detail := range d.details {
		state.Details = append(state.Details, detail.whole())
	}
	for i, call := range d.calls {
		state.CallIDs[i] = call.id
		if call.extra != nil {
			state.Extras[i] = call.extra
		}
	}

	if state.Reasoning == "" && len(state.Details) == 0 && len(state.Extras) == 0 {
		return nil
	}
	data, _ := json.Marshal(state) // Without its state, the answer is still usable.
	return data
}
