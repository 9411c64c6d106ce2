package main

import (
	"fmt"
	"io"
	"net/http"
	"regexp"

	"github.com/openai/openai-go/v3"
	"github.com/openai/openai-go/v3/option"

	"github.com/reqlock/reqlock/middleware/quota"
)

const defaultModel = "gpt-6-luna"

// defaultPrice is OpenAI's price for a million tokens of defaultModel, in millionths of a dollar.
var defaultPrice = quota.Price{Input: 100_000, CacheRead: 10_000, CacheWrite: 125_000, Output: 500_000}

// tooLong matches the errors for a prompt that is too long. Providers have no common code for them.
var tooLong = regexp.MustCompile(`(?i)context.(length|size|window)|prompt is too long|request (entity )?too large`)

// newModel returns a client that charges each call to the budget of the request's user.
func newModel(cfg config) openai.Client {
	return openai.NewClient(
		option.WithAPIKey(cfg.modelKey),
		option.WithBaseURL(cfg.modelURL),
		option.WithHTTPClient(&http.Client{Transport: quota.Transport(nil)}),
	)
}

// prompt contains the answered questions and the last one. A question that the model has rejected would fail every later call.
func prompt(model string, messages []message) openai.ChatCompletionNewParams {
	params := openai.ChatCompletionNewParams{Model: model, MaxCompletionTokens: openai.Int(2000)}
	if model == defaultModel {
		params.ReasoningEffort = openai.ReasoningEffortNone // Hidden reasoning would use the tokens of the answer.
	}
	for i, next := range messages[1:] {
		if next.Role == "assistant" && next.Text != "" {
			params.Messages = append(params.Messages, openai.UserMessage(messages[i].Text), openai.AssistantMessage(next.Text))
		}
	}
	params.Messages = append(params.Messages, openai.UserMessage(messages[len(messages)-1].Text))
	return params
}

// explainError returns the response for a failed call, and the provider's reason, which is only for the log.
// It reads the provider's response, because the SDK's error omits the reason. resp can be nil.
func explainError(err error, resp *http.Response) (status int, text, reason string) {
	reason = err.Error()
	if resp != nil && resp.StatusCode >= 400 {
		body, _ := io.ReadAll(io.LimitReader(resp.Body, 1000))
		reason = fmt.Sprintf("%s: %s", resp.Status, body)
	}
	switch {
	case tooLong.MatchString(reason):
		return http.StatusBadRequest, "This chat is too long for the model. Start a new chat, or send a shorter message.", reason
	case resp != nil && resp.StatusCode == http.StatusBadRequest:
		return http.StatusBadRequest, "The model rejected this message. Change it, or start a new chat.", reason
	}
	return http.StatusInternalServerError, "the model is unavailable", reason
}

// explainEnd returns the note for an answer that the model has ended. A whole answer has no note.
func explainEnd(finishReason, text string) string {
	switch finishReason {
	case "stop", "eos", "eos_token", "stop_sequence": // OpenAI sends only the first of these.
		if text == "" {
			return "The model sent no text."
		}
		return ""
	case "length":
		return "Cut off: the answer reached the length limit."
	case "content_filter":
		return "Cut off by the provider's content filter."
	}
	return "Cut off: the model ended its answer early."
}
