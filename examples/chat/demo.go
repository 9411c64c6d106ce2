package main

// This file lets the program run without Redis and without an API key. Delete it in your own service.

import (
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/alicebob/miniredis/v2"
)

const (
	wordInterval = 400 * time.Millisecond
	contextWords = 300 // limit for the prompt and the answer together

	minWords = 12 // length below which an answer gets the filler
	filler   = "\n\nThis simulated answer is slow, so that you can reload or stop it."
)

// wordPattern matches a word with its white space. In scripts without spaces, two characters count as a word.
var wordPattern = regexp.MustCompile(`\s*([\p{Han}\p{Hiragana}\p{Katakana}\p{Thai}]{1,2}|[^\s\p{Han}\p{Hiragana}\p{Katakana}\p{Thai}]+)\s*`)

func init() { setUpDemo = startDemoServers }

// startDemoServers starts a server on loopback for each missing setting. The servers end with the process.
func startDemoServers(cfg *config) error {
	cfg.pageHint = "Send a message. During the answer, reload the page, open it in a second tab, or click Stop."

	if cfg.redisAddr == "" {
		store := miniredis.NewMiniRedis()
		store.ClockTTL(true) // By default miniredis never expires keys.
		if err := store.Start(); err != nil {
			return fmt.Errorf("cannot start the embedded Redis: %w", err)
		}
		cfg.redisAddr = store.Addr()
		log.Print("demo: REDIS_ADDR is not set, so this pod uses an embedded Redis; its data is not shared or saved")
	}

	if cfg.modelKey == "" && cfg.modelURL == "" {
		cfg.modelName = defaultModel
		cfg.modelURL = httptest.NewServer(http.HandlerFunc(simulateModel)).URL
		log.Print("demo: OPENAI_API_KEY and OPENAI_BASE_URL are not set, so a simulated model repeats each message")
	}
	return nil
}

// simulateModel slowly repeats the last message, in the format of OpenAI's API. Like a real model,
// it has a limited context and a usage policy.
func simulateModel(w http.ResponseWriter, r *http.Request) {
	var body struct{ Messages []struct{ Content string } }
	if err := json.NewDecoder(r.Body).Decode(&body); err != nil || len(body.Messages) == 0 {
		http.Error(w, "no messages", http.StatusBadRequest)
		return
	}
	log.Print("demo: the model was called")

	var promptWords []string
	for _, m := range body.Messages {
		promptWords = append(promptWords, strings.Fields(m.Content)...)
	}
	space := contextWords - len(promptWords)
	if space <= 0 {
		rejectPrompt(w, "context_length_exceeded", "The messages exceed the context of the simulated model.")
		return
	}
	if slices.Contains(promptWords, "forbidden") {
		rejectPrompt(w, "invalid_prompt", "The prompt contains a forbidden word.")
		return
	}

	words := answerWords(body.Messages[len(body.Messages)-1].Content)
	finishReason := "stop"
	if len(words) > space {
		words = words[:space]
		finishReason = "length"
	}

	w.Header().Set("Content-Type", "text/event-stream")
	for _, word := range words {
		time.Sleep(wordInterval)
		text, _ := json.Marshal(word)
		fmt.Fprintf(w, `data: {"choices":[{"delta":{"content":%s}}]}`+"\n\n", text)
		if err := http.NewResponseController(w).Flush(); err != nil {
			return
		}
	}

	usage := fmt.Sprintf(`{"prompt_tokens":%d,"completion_tokens":%d}`, len(promptWords), len(words))
	fmt.Fprintf(w, `data: {"choices":[{"finish_reason":%q}],"usage":%s}`+"\n\n", finishReason, usage)
	fmt.Fprint(w, "data: [DONE]\n\n")
}

// answerWords returns enough words to stream for several seconds.
func answerWords(question string) []string {
	words := wordPattern.FindAllString(question, -1)
	if len(words) < minWords {
		words = append(words, wordPattern.FindAllString(filler, -1)...)
	}
	return words
}

func rejectPrompt(w http.ResponseWriter, code, text string) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusBadRequest)
	fmt.Fprintf(w, `{"error":{"type":"invalid_request_error","code":%q,"message":%q}}`, code, text)
}
