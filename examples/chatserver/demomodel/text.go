package demomodel

import (
	"fmt"
	"strings"
	"unicode"
)

// maxPromptTokens keeps an answer within 60 tokens, however long the prompt is.
const maxPromptTokens = 35

// quote returns the tokens of an answer that contains the user's name and last message.
func quote(user string, messages []message) []string {
	var prompt string
	turns := 0
	for _, m := range messages {
		if m.Role == "user" {
			prompt = string(m.Content)
			turns++
		}
	}
	tokens := []string{"Hello", " " + user + ",", " you", " said", ": “"}
	tokens = append(tokens, words(prompt, maxPromptTokens)...)
	tokens = append(tokens, "”.")
	closing := fmt.Sprintf(" That was message %d of this conversation; I am a demo and only quote.", turns)
	return append(tokens, words(closing, len(closing))...)
}

// words splits s between words into at most n pieces, which concatenate to s.
func words(s string, n int) []string {
	var starts []int // offset of each word, including its leading spaces
	space := true
	from := 0
	for i, c := range s {
		switch {
		case unicode.IsSpace(c):
			if !space {
				from = i
			}
			space = true
		case space:
			starts = append(starts, from)
			space = false
		}
	}

	if len(starts) == 0 {
		if s == "" {
			return nil
		}
		return []string{s}
	}

	n = min(n, len(starts))
	pieces := make([]string, 0, n)
	for i := range n {
		end := len(s)
		if i < n-1 {
			end = starts[(i+1)*len(starts)/n]
		}
		pieces = append(pieces, s[starts[i*len(starts)/n]:end])
	}
	return pieces
}

// countWords approximates the number of prompt tokens.
func countWords(messages []message) int {
	n := 0
	for _, m := range messages {
		n += len(strings.Fields(string(m.Content)))
	}
	return n
}
