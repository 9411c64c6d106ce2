package main

import (
	"net/http"

	"github.com/openai/openai-go/v3"
	"github.com/openai/openai-go/v3/option"

	"github.com/reqlock/reqlock/middleware/quota"
)

const modelName = "gpt-4.1-mini"

// newModel returns a client that charges each call to the budget of the request's user.
func newModel(cfg config) openai.Client {
	return openai.NewClient(
		option.WithAPIKey(cfg.modelKey),
		option.WithBaseURL(cfg.modelURL),
		option.WithHTTPClient(&http.Client{Transport: quota.Transport(nil)}),
	)
}

func prompt(messages []message) openai.ChatCompletionNewParams {
	params := openai.ChatCompletionNewParams{Model: modelName, MaxCompletionTokens: openai.Int(2000)}
	for _, m := range messages {
		if m.Role == "user" {
			params.Messages = append(params.Messages, openai.UserMessage(m.Text))
		} else if m.Text != "" {
			params.Messages = append(params.Messages, openai.AssistantMessage(m.Text))
		}
	}
	return params
}
