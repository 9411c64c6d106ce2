package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"slices"

	"github.com/openai/openai-go/v3"
	"github.com/openai/openai-go/v3/option"

	"github.com/reqlock/reqlock/middleware/agent"
)

var (
	needsCompletionTokens = regexp.MustCompile(`^(openai/|ft:)?(gpt-|o)\d`)       // Other servers can ignore max_completion_tokens.
	needsNoReasoning      = regexp.MustCompile(`^gpt-(5\.[6-9]|[6-9])`)           // These models refuse tools in this API while they reason.
	needsReasoning        = regexp.MustCompile(`api\.(deepseek|moonshot|kimi)\.`) // These servers refuse an answer without its reasoning.
	needsSignature        = regexp.MustCompile(`^(google/|models/)?gemini-[^12]`) // These refuse a call without its signature.
	nullableType          = regexp.MustCompile(`"type":\["null",("\w+")\]`)       // Gemini refuses this type of a slice or a pointer.
)

// thinks matches the large models whose thoughts would use up maxAnswerTokens.
var thinks = regexp.MustCompile(`^(\w+/)?(deepseek-(v\d|reasoner)|kimi-k\d|gemini-[^12]|claude-[a-z]+-\d|magistral)`)

// An openAI is the provider for OpenAI's Chat Completions, and for servers that have the same API.
type openAI struct {
	client    openai.Client
	url, name string
	maxTokens int64 // for one call
}

func newOpenAI(cfg config, client *http.Client) (*openAI, error) {
	if cfg.modelKey == "" && cfg.modelURL == "" {
		return nil, errors.New("set OPENAI_API_KEY to your key for OpenAI, or OPENAI_BASE_URL to another server")
	}
	baseURL := cmp.Or(cfg.modelURL, "https://api.openai.com/v1/")
	if u, err := url.Parse(baseURL); err != nil || u.Host == "" {
		return nil, errors.New("set OPENAI_BASE_URL to a whole URL, such as http://localhost:8000/v1")
	}

	sdk := openai.NewClient(option.WithAPIKey(cfg.modelKey), option.WithBaseURL(baseURL), option.WithHTTPClient(client), option.WithMaxRetries(0))
	o := &openAI{client: sdk, url: baseURL, name: cfg.modelName, maxTokens: maxAnswerTokens}
	if thinks.MatchString(o.name) {
		o.maxTokens = maxThinkingTokens
	}
	return o, nil
}

func (o *openAI) ID() string { return "openai " + o.url + " " + o.name }

func (o *openAI) Ask(ctx context.Context, p *agent.Prompt) (*agent.Answer, error) {
	stream := o.client.Chat.Completions.NewStreaming(ctx, o.params(p))
	defer stream.Close()
	d := draft{positions: map[int64]int{}, state: providerState{Extras: map[int]json.RawMessage{}, CallIDs: map[int]string{}}}
	for stream.Next() {
		p.Stream(d.add(stream.Current()))
	}
	if d.finishReason == "" {
		return nil, cmp.Or(stream.Err(), io.ErrUnexpectedEOF)
	}
	return d.finish(o.maxTokens), nil
}

func (o *openAI) params(prompt *agent.Prompt) openai.ChatCompletionNewParams {
	p := openai.ChatCompletionNewParams{Model: o.name, Messages: o.messages(prompt.Turns)}
	p.StreamOptions.IncludeUsage = openai.Bool(true)
	if needsCompletionTokens.MatchString(o.name) {
		p.MaxCompletionTokens = openai.Int(o.maxTokens)
	} else {
		p.MaxTokens = openai.Int(o.maxTokens)
	}
	if needsNoReasoning.MatchString(o.name) {
		p.ReasoningEffort = openai.ReasoningEffortNone
	}

	for _, tool := range prompt.Tools {
		function := openai.FunctionDefinitionParam{Name: tool.Name, Description: openai.String(tool.Description)}
		function.Parameters = map[string]any{"properties": struct{}{}} // OpenAI requires them even without arguments.
		_ = json.Unmarshal(nullableType.ReplaceAll(tool.Schema, []byte(`"type":$1`)), &function.Parameters)
		p.Tools = append(p.Tools, openai.ChatCompletionFunctionTool(function))
	}
	return p
}

// unfinishedAnswer separates a tool's result from the user's next message, because Mistral requires an answer there.
const unfinishedAnswer = "(I have not finished yet.)"

func (o *openAI) messages(turns []agent.Turn) (all []openai.ChatCompletionMessageParamUnion) {
	reasons := needsReasoning.MatchString(o.url) || slices.ContainsFunc(turns, func(turn agent.Turn) bool {
		answer, ok := turn.(*agent.Answer)
		return ok && stateOf(answer).Reasoning != ""
	})
	if instructions != "" {
		all = append(all, openai.SystemMessage(instructions))
	}
	for _, turn := range turns {
		message, ok := turn.(*agent.Message)
		switch last := len(all) - 1; {
		case !ok:
			all = append(all, o.quote(turn.(*agent.Answer), reasons)...)
		case last >= 0 && all[last].OfUser != nil: // Some models refuse two user messages in a row.
			all[last].OfUser.Content.OfString.Value += "\n\n" + message.Text
		case last >= 0 && all[last].OfTool != nil:
			all = append(all, o.quote(&agent.Answer{Text: unfinishedAnswer}, reasons)[0], openai.UserMessage(message.Text))
		default:
			all = append(all, openai.UserMessage(message.Text))
		}
	}
	return all
}

// quote returns an earlier answer, followed by the results of its calls. If another provider has
// written the answer, placeholders replace the state that this provider requires.
func (o *openAI) quote(answer *agent.Answer, reasons bool) []openai.ChatCompletionMessageParamUnion {
	state, fields := stateOf(answer), map[string]any{}
	if reasons {
		fields["reasoning_content"] = cmp.Or(state.Reasoning, " ") // Kimi refuses an empty text.
	}
	if state.Details != nil {
		fields["reasoning_details"] = state.Details
	}
	all := []openai.ChatCompletionMessageParamUnion{openai.AssistantMessage(answer.Text)}
	message := all[0].OfAssistant
	message.SetExtraFields(fields)

	for i, c := range answer.Calls {
		call := &openai.ChatCompletionMessageFunctionToolCallParam{ID: cmp.Or(state.CallIDs[i], c.ID[:9])} // Mistral accepts only this length.
		call.Function.Name, call.Function.Arguments = c.Name, c.Arguments
		if extra, ok := state.Extras[i]; ok {
			call.SetExtraFields(map[string]any{"extra_content": extra})
		} else if i == 0 && state.Details == nil && needsSignature.MatchString(o.name) {
			call.SetExtraFields(map[string]any{"extra_content": json.RawMessage(`{"google":{"thought_signature":"skip_thought_signature_validator"}}`)})
		}
		message.ToolCalls = append(message.ToolCalls, openai.ChatCompletionMessageToolCallUnionParam{OfFunction: call})
		all = append(all, openai.ToolMessage(c.Result, call.ID))
	}
	return all
}

// A providerState has the parts of an answer that a reasoning model needs in later prompts.
type providerState struct {
	Reasoning string                  `json:"reasoning,omitempty"` // for DeepSeek and Kimi
	Details   []map[string]any        `json:"details,omitempty"`   // for OpenRouter
	Extras    map[int]json.RawMessage `json:"extras,omitempty"`    // Gemini's signatures, by the call's position
	CallIDs   map[int]string          `json:"call_ids,omitempty"`  // by the call's position; the details refer to them
}

// A draft collects the chunks of an answer. The SDK's accumulator would merge calls that
// have no index, and drop the providerState.
type draft struct {
	answer       agent.Answer
	state        providerState
	finishReason string
	outputTokens int64
	positions    map[int64]int // in answer.Calls, by the provider's index
}

// add returns the chunk's text.
func (d *draft) add(chunk openai.ChatCompletionChunk) (text string) {
	d.answer.Tokens = max(d.answer.Tokens, chunk.Usage.TotalTokens) // Some servers send a total in each chunk.
	d.outputTokens = max(d.outputTokens, chunk.Usage.CompletionTokens)
	for _, choice := range chunk.Choices {
		d.finishReason = cmp.Or(d.finishReason, choice.FinishReason)
		text += textOf(choice.Delta)
		d.addReasoning(choice.Delta)
		for _, part := range choice.Delta.ToolCalls {
			d.addCall(part)
		}
	}
	d.answer.Text += text
	return text
}

// textOf omits Mistral's thoughts. They come in a list, which the SDK would return as raw JSON.
func textOf(delta openai.ChatCompletionChunkChoiceDelta) (text string) {
	var parts []struct{ Text string }
	if json.Unmarshal([]byte(delta.JSON.Content.Raw()), &parts) != nil {
		text = delta.Content
	}
	for _, part := range parts {
		text += part.Text
	}
	return text + delta.Refusal
}

// addReasoning joins the fragments of each of OpenRouter's details, because a signature covers the whole text.
func (d *draft) addReasoning(delta openai.ChatCompletionChunkChoiceDelta) {
	var fragment struct {
		Text    string           `json:"reasoning_content"`
		Details []map[string]any `json:"reasoning_details"`
	}
	_ = json.Unmarshal([]byte(delta.RawJSON()), &fragment)
	d.state.Reasoning += fragment.Text

	for _, detail := range fragment.Details {
		last := len(d.state.Details) - 1
		if last < 0 || !continues(d.state.Details[last], detail) {
			d.state.Details = append(d.state.Details, detail)
			continue
		}
		for _, name := range []string{"text", "summary", "signature"} {
			if more, _ := detail[name].(string); more != "" {
				start, _ := d.state.Details[last][name].(string)
				d.state.Details[last][name] = start + more
			}
		}
	}
}

func continues(detail, next map[string]any) bool {
	signature, _ := detail["signature"].(string)
	return signature == "" && detail["data"] == nil && detail["type"] == next["type"] && detail["index"] == next["index"]
}

func (d *draft) addCall(part openai.ChatCompletionChunkChoiceDeltaToolCall) {
	i, known := d.positions[part.Index]
	// Gemini gives all calls the same index, and their IDs can be empty.
	otherID := part.ID != "" && part.ID != d.state.CallIDs[i]
	secondObject := known && part.ID == "" && part.Function.Arguments != "" && json.Valid([]byte(d.answer.Calls[i].Arguments))
	if !known || (part.Function.Name != "" && (otherID || secondObject)) {
		i = len(d.answer.Calls)
		d.positions[part.Index], d.state.CallIDs[i] = i, part.ID
		d.answer.Calls = append(d.answer.Calls, agent.Call{})
	}

	call := &d.answer.Calls[i]
	if part.Function.Name != call.Name { // Some servers split the name, and others repeat it.
		call.Name += part.Function.Name
	}
	call.Arguments += part.Function.Arguments
	if extra := part.JSON.ExtraFields["extra_content"].Raw(); extra != "" && extra != "null" {
		d.state.Extras[i] = json.RawMessage(extra)
	}
}

// completeEnds are the finish reasons of a whole answer. Providers have even more names for the others.
var completeEnds = []string{"stop", "STOP", "tool_calls", "function_call", "tool_use", "end_turn", "eos", "eos_token", "stop_sequence"}

// finish also counts the tokens, because OpenRouter ends a call that is cut off with "tool_calls".
func (d *draft) finish(maxTokens int64) *agent.Answer {
	if !slices.Contains(completeEnds, d.finishReason) || d.outputTokens == maxTokens {
		d.answer.Note = "The model's answer was cut off."
		d.answer.Calls = nil // They can be incomplete.
	}
	if d.state.Reasoning != "" || d.state.Details != nil || len(d.state.Extras) > 0 {
		d.answer.ProviderState, _ = json.Marshal(d.state)
	}
	return &d.answer
}

func stateOf(answer *agent.Answer) (state providerState) {
	_ = json.Unmarshal(answer.ProviderState, &state) // Most answers have none.
	return state
}
