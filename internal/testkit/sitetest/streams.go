package sitetest

import (
	"fmt"
	"math/rand/v2"
	"strings"
)

// ChatChunks returns the data of n events of a chat completion, of about 300 bytes each. The
// text is random but repeatable, and the last chunk finishes the answer.
func ChatChunks(n int) []string {
	random, chunks := rand.New(rand.NewPCG(1, 2)), make([]string, n)
	for i := range chunks {
		reason := "null"
		if i == n-1 {
			reason = `"stop"`
		}
		chunks[i] = fmt.Sprintf(`{"id":"chatcmpl-Bq7Lm2Xw9Rt4Kp8Zc3Vn6Hs1","object":"chat.completion.chunk","created":1750000000,`+
			`"model":"large-2025-04-14","service_tier":"default","system_fingerprint":"fp_51e1070cf2","choices":[{"index":0,`+
			`"delta":{"content":" %x"},"logprobs":null,"finish_reason":%s}],"obfuscation":"%x"}`, random.IntN(1<<20), reason, random.Uint32())
	}
	return chunks
}

// Events returns an event stream with one event for each element of data.
func Events(data []string) string { return "data: " + strings.Join(data, "\n\ndata: ") + "\n\n" }

// Noise returns repeatable bytes that do not compress.
func Noise(size int) string {
	p := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{}).Read(p)
	return string(p)
}
