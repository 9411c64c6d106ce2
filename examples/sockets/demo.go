package main

// This file lets the program run without Redis and without an API key. Delete it in your own service.

import (
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"
	"time"

	"github.com/alicebob/miniredis/v2"
)

const (
	wordInterval = 300 * time.Millisecond
	maxEcho      = 200 // characters
	filler       = "\n\nThis simulated answer is slow, so that you can reload the page, or click Stop or Delete."
)

func init() { setUpDemo = startDemoServers }

// startDemoServers starts a server on loopback for each missing setting. The servers end with the process.
func startDemoServers(cfg *config) error {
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
		cfg.modelURL = httptest.NewServer(http.HandlerFunc(simulateModel)).URL
		log.Print("demo: OPENAI_API_KEY and OPENAI_BASE_URL are not set, so a simulated model repeats each message")
	}
	return nil
}

// simulateModel slowly repeats the start of the last message, in the format of OpenAI's API.
func simulateModel(w http.ResponseWriter, r *http.Request) {
	var body struct{ Messages []struct{ Content string } }
	if err := json.NewDecoder(r.Body).Decode(&body); err != nil || len(body.Messages) == 0 {
		http.Error(w, "no messages", http.StatusBadRequest)
		return
	}
	log.Print("demo: the model was called")

	question := body.Messages[len(body.Messages)-1].Content
	words := strings.SplitAfter(fmt.Sprintf("You wrote: %.*s%s", maxEcho, question, filler), " ")

	w.Header().Set("Content-Type", "text/event-stream")
	for _, word := range words {
		time.Sleep(wordInterval)
		text, _ := json.Marshal(word)
		fmt.Fprintf(w, `data: {"choices":[{"delta":{"content":%s}}]}`+"\n\n", text)
		if err := http.NewResponseController(w).Flush(); err != nil {
			return
		}
	}

	usage := fmt.Sprintf(`{"prompt_tokens":%d,"completion_tokens":%d}`, len(strings.Fields(question)), len(words))
	fmt.Fprintf(w, `data: {"choices":[{"finish_reason":"stop"}],"usage":%s}`+"\n\ndata: [DONE]\n\n", usage)
}
