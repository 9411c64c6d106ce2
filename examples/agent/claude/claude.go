// Package claude is the agent's provider for Anthropic's API. The example's README says how to switch to it.
//
// It reads ANTHROPIC_API_KEY, and optionally ANTHROPIC_MODEL and ANTHROPIC_BASE_URL.
package claude

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"os"
	"strings"

	"github.com/anthropics/anthropic-sdk-go/v2"
	"github.com/anthropics/anthropic-sdk-go/v2/option"
	"github.com/anthropics/anthropic-sdk-go/v2/packages/param"

	"github.com/reqlock/reqlock/middleware/agent"
)

const defaultModel = "claude-sonnet-5-6"

// A Provider streams the answers of a model with adaptive thinking. It needs the wrapper in
// model.go, which has the budget, prepares the turns and handles the errors.
type Provider struct {
	client       anthropic.Client
	name         string
	instructions string
	maxTokens    int64
}

// New returns a Provider. instructions is the system prompt, and maxTokens limits one answer with its thinking.
func New(client *http.Client, instructions string, maxTokens int64) (*Provider, error) {
	if os.Getenv("ANTHROPIC_API_KEY") == "" {
		return nil, errors.New("set ANTHROPIC_API_KEY to your key for Anthropic")
	}
	return &Provider{
		client:       anthropic.NewClient(option.WithHTTPClient(client), option.WithMaxRetries(0)),
		name:         cmp.Or(os.Getenv("ANTHROPIC_MODEL"), defaultModel),
		instructions: instructions,
		maxTokens:    maxTokens,
	}, nil
}

// ID names the server and the model.
func (p *Provider) ID() string { return "anthropic " + os.Getenv("ANTHROPIC_BASE_URL") + " " + p.name }

// Ask returns the model's next answer.
func (p *Provider) Ask(ctx context.Context, prompt *agent.Prompt) (*agent.Answer, error) {
	stream := p.client.Beta.Messages.NewStreaming(ctx, p.params(prompt))
	defer stream.Close()
	var message anthropic.BetaMessage
	wellFormed := true
	for stream.Next() {
		event := stream.Current()
		if event.Type == "content_block_stop" && hasMalformedInput(message) {
			wellFormed = false
		}
		if err := message.Accumulate(event); err != nil {
			return nil, err
		}
		prompt.Stream(event.Delta.Text)
	}

	if failure, ok := errors.AsType[*anthropic.Error](stream.Err()); ok && message.StopReason == "" {
		return nil, errors.New(failure.RawJSON()) // The wrapper needs the error's type.
	}
	switch message.StopReason {
	case "":
		return nil, cmp.Or(stream.Err(), io.ErrUnexpectedEOF)
	case anthropic.BetaStopReasonRefusal:
		return nil, errors.New("the content filter has refused the prompt") // The wrapper matches "content filter".
	}
	return answerOf(message, wellFormed), nil
}

// hasMalformedInput checks the last block before its end, because Accumulate then replaces such arguments with {}.
func hasMalformedInput(message anthropic.BetaMessage) bool {
	n := len(message.Content)
	return n > 0 && len(message.Content[n-1].Input) > 0 && !json.Valid(message.Content[n-1].Input)
}

func (p *Provider) params(prompt *agent.Prompt) anthropic.BetaMessageNewParams {
	// A thinking block is valid only after the same system prompt, tools and messages. A deployment or an
	// omitted turn changes those. With drop_block, the API then ignores the block, instead of refusing the chat.
	thinking := &anthropic.BetaThinkingConfigAdaptiveParam{}
	thinking.BlockBinding.PrefixMismatchBehavior = "drop_block"
	params := anthropic.BetaMessageNewParams{
		Model:     anthropic.Model(p.name),
		MaxTokens: p.maxTokens,
		Thinking:  anthropic.BetaThinkingConfigParamUnion{OfAdaptive: thinking},
		Betas:     []anthropic.AnthropicBeta{anthropic.AnthropicBetaThinkingBindingControls2026_08_01},
	}
	if p.instructions != "" {
		params.System = []anthropic.BetaTextBlockParam{{Text: p.instructions}}
	}

	for _, tool := range prompt.Tools {
		params.Tools = append(params.Tools, anthropic.BetaToolUnionParam{OfTool: &anthropic.BetaToolParam{
			Name:        tool.Name,
			Description: anthropic.String(tool.Description),
			InputSchema: param.Override[anthropic.BetaToolInputSchemaParam](json.RawMessage(tool.Schema)),
		}})
	}

	for _, turn := range prompt.Turns { // The API joins consecutive messages that have the same role.
		switch turn := turn.(type) {
		case *agent.Message:
			params.Messages = append(params.Messages, anthropic.NewBetaUserMessage(anthropic.NewBetaTextBlock(turn.Text)))
		case *agent.Answer:
			params.Messages = append(params.Messages, quote(turn)...)
		}
	}
	return params
}

// A state is an answer in the form in which the API has sent it.
type state struct {
	Blocks  []json.RawMessage `json:"blocks"`
	CallIDs []string          `json:"call_ids"`
}

func answerOf(message anthropic.BetaMessage, wellFormed bool) *agent.Answer {
	usage := message.Usage
	answer := &agent.Answer{Tokens: usage.InputTokens + usage.CacheCreationInputTokens + usage.CacheReadInputTokens + usage.OutputTokens}
	var s state
	for _, block := range message.Content {
		switch block.Type {
		case "text":
			answer.Text += block.Text
			if isBlank(block.Text) {
				continue
			}
		case "tool_use":
			answer.Calls = append(answer.Calls, agent.Call{Name: block.Name, Arguments: string(block.Input)})
			s.CallIDs = append(s.CallIDs, block.ID)
		}
		s.Blocks = append(s.Blocks, json.RawMessage(block.RawJSON()))
	}

	complete := message.StopReason == anthropic.BetaStopReasonEndTurn || message.StopReason == anthropic.BetaStopReasonToolUse
	if complete && wellFormed {
		answer.ProviderState, _ = json.Marshal(s)
	} else {
		answer.Note = "The model's answer was cut off."
		answer.Calls = nil // They can be incomplete, and so can a thinking block.
	}
	return answer
}

// quote returns an earlier answer, followed by the results of its calls.
func quote(answer *agent.Answer) []anthropic.BetaMessageParam {
	if isBlank(answer.Text) && len(answer.Calls) == 0 {
		return nil
	}
	var s state
	if json.Unmarshal(answer.ProviderState, &s) != nil || len(s.CallIDs) != len(answer.Calls) {
		s = rebuild(answer) // Another provider has written it, or the agent has removed its calls at a limit.
	}

	said := param.Override[anthropic.BetaMessageParam](map[string]any{"role": "assistant", "content": s.Blocks})
	if len(answer.Calls) == 0 {
		return []anthropic.BetaMessageParam{said}
	}
	var results []anthropic.BetaContentBlockParamUnion
	for i, c := range answer.Calls {
		results = append(results, anthropic.NewBetaToolResultBlock(s.CallIDs[i], c.Result, c.State != agent.CallDone))
	}
	return []anthropic.BetaMessageParam{said, anthropic.NewBetaUserMessage(results...)}
}

// rebuild returns a state without thinking.
func rebuild(answer *agent.Answer) (s state) {
	add := func(block anthropic.BetaContentBlockParamUnion) {
		data, _ := json.Marshal(block)
		s.Blocks = append(s.Blocks, data)
	}
	if !isBlank(answer.Text) {
		add(anthropic.NewBetaTextBlock(answer.Text))
	}
	for _, c := range answer.Calls {
		add(anthropic.NewBetaToolUseBlock(c.ID, json.RawMessage(c.Arguments), c.Name))
		s.CallIDs = append(s.CallIDs, c.ID)
	}
	return s
}

// isBlank reports whether the API would refuse text in a block.
func isBlank(text string) bool { return strings.TrimSpace(text) == "" }
