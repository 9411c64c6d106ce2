package demomodel

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
)

// chatRequest contains the request fields that the model reads.
type chatRequest struct {
	Model         string    `json:"model"`
	Messages      []message `json:"messages"`
	User          string    `json:"user"`
	Stream        bool      `json:"stream"`
	StreamOptions struct {
		IncludeUsage bool `json:"include_usage"`
	} `json:"stream_options"`
	N                   *int `json:"n"`
	MaxTokens           *int `json:"max_tokens"` // older name of max_completion_tokens
	MaxCompletionTokens *int `json:"max_completion_tokens"`
}

var roles = []string{"system", "developer", "user", "assistant", "tool", "function"}

type message struct {
	Role    string  `json:"role"`
	Content content `json:"content"`
}

// content is the text of a message. In JSON it is a string, a list of parts or null.
type content string

func (c *content) UnmarshalJSON(data []byte) error {
	if bytes.HasPrefix(data, []byte("[")) {
		var parts []struct {
			Text string `json:"text"`
		}
		if err := json.Unmarshal(data, &parts); err != nil {
			return err
		}
		var text strings.Builder
		for _, p := range parts {
			text.WriteString(p.Text)
		}
		*c = content(text.String())
		return nil
	}
	return json.Unmarshal(data, (*string)(c))
}

func parseChatRequest(body []byte) (*chatRequest, *chatapi.Error) {
	invalid := func(param, message string) (*chatRequest, *chatapi.Error) {
		return nil, &chatapi.Error{Status: http.StatusBadRequest, Message: message, Param: param}
	}

	var req chatRequest
	if err := json.Unmarshal(body, &req); err != nil {
		param := ""
		if e, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
			param = e.Field
		}
		return invalid(param, "A field of the request has the wrong type.")
	}

	limit := req.maxTokens()
	switch {
	case req.Model == "":
		return invalid("model", "The request must name a model.")
	case len(req.Messages) == 0:
		return invalid("messages", "The request must contain at least one message.")
	case req.N != nil && *req.N != 1:
		return invalid("n", "This model supports only n=1.")
	case limit != nil && *limit < 1:
		return invalid("max_completion_tokens", "The token limit must be at least 1.")
	}

	for i, m := range req.Messages {
		if !slices.Contains(roles, m.Role) {
			return invalid(fmt.Sprintf("messages[%d].role", i), fmt.Sprintf("The role %.40q is not one of: %s.", m.Role, strings.Join(roles, ", ")))
		}
	}
	return &req, nil
}

func (r *chatRequest) maxTokens() *int {
	if r.MaxCompletionTokens != nil {
		return r.MaxCompletionTokens
	}
	return r.MaxTokens
}

// A completion is a whole response, or one chunk of a stream.
type completion struct {
	ID      string   `json:"id"`
	Object  string   `json:"object"`
	Created int64    `json:"created"`
	Model   string   `json:"model"`
	Choices []choice `json:"choices"`
	Usage   **usage  `json:"usage,omitempty"` // absent, null or an object
}

type choice struct {
	Index        int     `json:"index"`
	Message      *delta  `json:"message,omitempty"`
	Delta        *delta  `json:"delta,omitempty"`
	FinishReason *string `json:"finish_reason"`
}

type delta struct {
	Role    string  `json:"role,omitempty"`
	Content *string `json:"content,omitempty"`
}

type usage struct {
	Prompt     int `json:"prompt_tokens"`
	Completion int `json:"completion_tokens"`
	Total      int `json:"total_tokens"`
}
