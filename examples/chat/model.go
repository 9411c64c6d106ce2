package main

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"time"

	"github.com/openai/openai-go/v3"
	"github.com/openai/openai-go/v3/option"

	"github.com/reqlock/reqlock/middleware/quota"
)

const modelName = "gpt-4.1-mini"

func newModel() openai.Client {
	opts := []option.RequestOption{option.WithHTTPClient(&http.Client{Transport: quota.Transport(nil)})}
	if os.Getenv("OPENAI_API_KEY") == "" {
		opts = append(opts, option.WithBaseURL(httptest.NewServer(http.HandlerFunc(fakeModel)).URL))
	}
	return openai.NewClient(opts...)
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

// fakeModel slowly repeats the last message, in the format of OpenAI's API.
func fakeModel(w http.ResponseWriter, r *http.Request) {
	var body struct{ Messages []struct{ Content string } }
	if json.NewDecoder(r.Body).Decode(&body) != nil || len(body.Messages) == 0 {
		http.Error(w, "no messages", http.StatusBadRequest)
		return
	}
	w.Header().Set("Content-Type", "text/event-stream")
	words := strings.Fields(body.Messages[len(body.Messages)-1].Content)
	for _, word := range words {
		time.Sleep(500 * time.Millisecond)
		text, _ := json.Marshal(word + " ")
		fmt.Fprintf(w, `data: {"choices":[{"delta":{"content":%s}}]}`+"\n\n", text)
		if http.NewResponseController(w).Flush() != nil {
			return
		}
	}
	fmt.Fprintf(w, `data: {"choices":[{"finish_reason":"stop"}],"usage":{"prompt_tokens":%d,"completion_tokens":%[1]d}}`+
		"\n\ndata: [DONE]\n\n", len(words))
}
