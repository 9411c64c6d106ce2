package billing

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/genai"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/quota"
)

// Package quota tests these routes too. This test shows that Google's SDK really uses them.
func TestOtherRoutesOfGooglesSDK(t *testing.T) {
	tenTokens := genai.Text(strings.Repeat("four ", 9))
	embed := func(ctx context.Context, ai *genai.Client) error {
		_, err := ai.Models.EmbedContent(ctx, "large", tenTokens, nil)
		return err
	}

	for name, tt := range map[string]struct {
		backend  genai.Backend
		call     func(context.Context, *genai.Client) error
		response string
		micros   int64
	}{
		"embedding":           {genai.BackendGeminiAPI, embed, `{"embeddings":[{"values":[0.1]}]}`, 33},
		"Vertex AI embedding": {genai.BackendVertexAI, embed, `{"predictions":[{"embeddings":{"values":[0.1],"statistics":{"token_count":10}}}]}`, 30},
		"cache": {genai.BackendGeminiAPI, func(ctx context.Context, ai *genai.Client) error {
			_, err := ai.Caches.Create(ctx, "large", &genai.CreateCachedContentConfig{Contents: tenTokens})
			return err
		}, `{"name":"cachedContents/1","usageMetadata":{"totalTokenCount":10}}`, 30},
		"tuned model": {genai.BackendVertexAI, func(ctx context.Context, ai *genai.Client) error {
			_, err := ai.Models.GenerateContent(ctx, "projects/p/locations/l/endpoints/123", tenTokens, nil)
			return err
		}, `{"candidates":[{"finishReason":"STOP"}],"usageMetadata":{"promptTokenCount":1000,"candidatesTokenCount":1000}}`, 750},
		"poll of a video": {genai.BackendVertexAI, func(ctx context.Context, ai *genai.Client) error {
			video := &genai.GenerateVideosOperation{Name: "projects/p/locations/l/publishers/google/models/large/operations/1"}
			_, err := ai.Operations.GetVideosOperation(ctx, video, nil)
			return err
		}, `{"name":"operations/1"}`, 0},
	} {
		t.Run(name, func(t *testing.T) {
			s := &service{t: t, redis: redistest.Start(t), limit: quota.Cost(1e9, quota.PerMonth(nil))}
			server := sitetest.Serve(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, tt.response) }), false)
			ai := newGoogleClient(t, tt.backend, server.URL, &http.Client{Transport: quota.Transport(server.Client().Transport)})
			pod := s.newPod(func(_ http.ResponseWriter, r *http.Request) { assert.NoError(t, tt.call(r.Context(), ai)) },
				quota.WithModel(func(*http.Request) string { return "small" }))

			require.Equal(t, http.StatusOK, sendMessage(pod, "1").StatusCode)
			assert.Equal(t, tt.micros, s.used())
		})
	}
}
