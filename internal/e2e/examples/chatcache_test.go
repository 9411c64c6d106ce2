package examples_test

import (
	"crypto/rand"
	"io"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/openai/openai-go/v3"
	"github.com/openai/openai-go/v3/option"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
)

const greeting = `{"model":"small","messages":[{"role":"user","content":"hi"}]}`

var (
	monthlyRequests = quota.Requests(100, quota.PerMonth(nil))
	monthlyTokens   = quota.Tokens(1_000_000, quota.PerMonth(nil))
)

// A cacheSite is two pods with the guide's prompt cache, behind preset.Chat and a budget.
type cacheSite struct {
	*site
	budget    *quota.Budget
	assistant *assistant // the second pod's assistant
}

func startCacheSite(t *testing.T) *cacheSite {
	s := &cacheSite{site: &site{t: t, redis: redistest.Start(t), calls: make(chan modelCall, 8)}}
	t.Cleanup(func() { assert.Empty(t, s.calls, "the model was called too often") })

	client := openai.NewClient(
		option.WithAPIKey("test"),
		option.WithBaseURL(serve(t, http.HandlerFunc(s.serveModel)).URL),
		option.WithHTTPClient(&http.Client{Transport: quota.Transport(nil)}),
	)
	for i := range s.pods {
		s.pods[i].addr = serve(t, s.newRouter(client)).Listener.Addr().String()
	}
	return s
}

// newRouter returns the routes of one pod. The body of a message has the parameters for the model.
func (s *cacheSite) newRouter(client openai.Client) http.Handler {
	locks := sitetest.OpenLocks(s.t, s.redis)
	user := ginlock.Value("userID")
	limits := func(*http.Request) []quota.Limit { return []quota.Limit{monthlyRequests, monthlyTokens} }
	budget, err := quota.For(locks, []quota.Scope{{Name: "user", Subject: user, Limits: limits}}, quota.WithTransport())
	require.NoError(s.t, err)
	s.budget = budget

	guard, err := preset.Chat(locks, preset.ChatConfig{User: user, Session: keyfuncs.PathValue("chat")}, middleware.WithQuota(budget))
	require.NoError(s.t, err)
	a, err := newAssistant(locks, client)
	require.NoError(s.t, err)
	s.assistant = a

	router := gin.New()
	router.Use(setUserFromToken)
	router.POST("/chats/:chat/stop", ginlock.Stop(guard))
	router.POST("/chats/:chat/messages", ginlock.Wrap(guard), func(c *gin.Context) {
		var params openai.ChatCompletionNewParams
		if assert.NoError(s.t, c.BindJSON(&params)) {
			a.respond(c, params, c.Query("regenerate") != "")
		}
	})
	return router
}

// setUserFromToken stores a numeric user as an int, and any other user as a string.
func setUserFromToken(c *gin.Context) {
	name := strings.TrimSuffix(strings.TrimPrefix(c.GetHeader("Authorization"), "Bearer "), "-token")
	if id, err := strconv.Atoi(name); err == nil {
		c.Set("userID", id)
		return
	}
	c.Set("userID", name)
}

// post sends a prompt to a pod, in a new chat and with a new Idempotency-Key.
func (s *cacheSite) post(pod int, user, prompt string) *http.Response {
	s.t.Helper()
	return s.pods[pod].send(s.t, user, "POST /chats/"+rand.Text()+"/messages", prompt, "Idempotency-Key", rand.Text())
}

// nextAnswer lets answer control the model's next call.
func (s *cacheSite) nextAnswer(answer func(modelCall)) {
	go func() {
		select {
		case call := <-s.calls:
			answer(call)
		case <-s.t.Context().Done():
		}
	}()
}

// callsModel sends a prompt, and reports whether the model was called for it.
func (s *cacheSite) callsModel(pod int, user, prompt string) bool {
	s.t.Helper()
	s.fixedAnswer.Store(new("fresh"))
	defer s.fixedAnswer.Store(nil)

	require.Contains(s.t, bodyOf(s.t, s.post(pod, user, prompt)), "[DONE]")
	if len(s.calls) == 0 {
		return false
	}
	s.nextCall()
	return true
}

// used returns what Ann has used of a limit, after all her requests have ended.
func (s *cacheSite) used(limit quota.Limit) int64 {
	s.t.Helper()
	s.untilKeysHeld(0)
	balance, err := s.budget.Balance(s.t.Context(), quota.Account{Scope: "user", Subject: "ann"}, limit)
	require.NoError(s.t, err)
	return balance.Used
}

func TestPromptCacheCallsTheModelOnceForTwoPods(t *testing.T) {
	const cached = `data:{"text":"one two"}` + "\n"
	s := startCacheSite(t)
	calls := make(chan modelCall, 1)
	s.nextAnswer(func(call modelCall) {
		call.words <- "one "
		calls <- call
	})

	first := s.post(0, "ann", greeting) // The header arrives with the first word.
	go func() {
		waits := func() bool { return len(s.redis.Keys("reqlock:*once:answers:*:queue")) == 1 }
		assert.Eventually(t, waits, 30*time.Second, 10*time.Millisecond)
		(<-calls).finish("two")
	}()
	assert.Contains(t, bodyOf(t, s.post(1, "ann", greeting)), cached)
	assert.Regexp(t, `(?s)"one ".*"two".*"stop".*\[DONE]`, bodyOf(t, first))

	later := bodyOf(t, s.post(1, "ann", greeting))
	assert.Contains(t, later, cached)
	assert.Regexp(t, `(?s)"stop".*\[DONE]`, later)

	assert.EqualValues(t, 1, s.used(monthlyRequests))
	assert.EqualValues(t, 2, s.used(monthlyTokens))
}

func TestPromptCacheSeparatesUsersAndPrompts(t *testing.T) {
	s := startCacheSite(t)
	require.True(t, s.callsModel(0, "ann", greeting))
	require.False(t, s.callsModel(1, "ann", greeting))

	assert.True(t, s.callsModel(1, "bob", greeting))
	for difference, prompt := range map[string]string{
		"model":    `{"model":"large","messages":[{"role":"user","content":"hi"}]}`,
		"settings": `{"model":"small","temperature":0,"messages":[{"role":"user","content":"hi"}]}`,
		"question": `{"model":"small","messages":[{"role":"user","content":"bye"}]}`,
		"history":  `{"model":"small","messages":[{"role":"user","content":"a"},{"role":"assistant","content":"b"},{"role":"user","content":"hi"}]}`,
	} {
		assert.True(t, s.callsModel(1, "ann", prompt), difference)
	}
}

func TestPromptCacheSeparatesUsersWithNumericIDs(t *testing.T) {
	s := startCacheSite(t)
	require.True(t, s.callsModel(0, "1", greeting))

	assert.False(t, s.callsModel(1, "1", greeting))
	assert.True(t, s.callsModel(1, "2", greeting), "the second user got the first user's answer")
}

func TestPromptCacheStoresOnlyWholeAnswers(t *testing.T) {
	s := startCacheSite(t)

	// Each case has its own user, so that it starts with an empty cache.
	for user, end := range map[string]struct {
		text, reason string
		aborted      bool
	}{
		"length": {"half", "length", false},
		"filter": {"half", "content_filter", false},
		"empty":  {"", "stop", false},
		"broken": {"half", "", true},
	} {
		s.nextAnswer(func(call modelCall) { call.finishWith(end.text, end.reason) })
		_, err := io.ReadAll(s.post(0, user, greeting).Body)
		assert.Equal(t, end.aborted, err != nil, user)
		assert.True(t, s.callsModel(1, user, greeting), user)
	}

	s.modelFailure.Store(&serverError)
	assert.Equal(t, http.StatusInternalServerError, s.post(0, "failed", greeting).StatusCode)
	s.nextCall()
	s.modelFailure.Store(nil)
	assert.True(t, s.callsModel(1, "failed", greeting))

	s.nextAnswer(func(call modelCall) { call.words <- "half" })
	running := s.pods[0].send(t, "stopped", "POST /chats/1/messages", greeting)
	s.pods[1].send(t, "stopped", "POST /chats/1/stop", "")
	_, err := io.ReadAll(running.Body)
	require.Error(t, err)
	assert.True(t, s.callsModel(1, "stopped", greeting))
}

func TestPromptCacheIsBypassedByARegeneration(t *testing.T) {
	s := startCacheSite(t)
	require.True(t, s.callsModel(0, "ann", greeting))

	s.nextAnswer(func(call modelCall) { call.finish("another") })
	assert.Contains(t, bodyOf(t, s.pods[1].send(t, "ann", "POST /chats/1/messages?regenerate=1", greeting)), "another")
	assert.Contains(t, bodyOf(t, s.post(1, "ann", greeting)), "fresh")
}

func TestPromptCacheDoesNotServeAUserWithoutQuota(t *testing.T) {
	s := startCacheSite(t)
	s.nextAnswer(func(call modelCall) { call.finish(expensive) })
	bodyOf(t, s.post(0, "ann", greeting))
	require.Greater(t, s.used(monthlyTokens), int64(1_000_000))

	assert.Equal(t, http.StatusTooManyRequests, s.post(1, "ann", greeting).StatusCode)
}

func TestPromptCacheCallsTheModelIfItsStoreIsDown(t *testing.T) {
	s := startCacheSite(t)
	s.redis.Kill()
	s.nextAnswer(func(call modelCall) { call.finish("one") })

	params := openai.ChatCompletionNewParams{Messages: []openai.ChatCompletionMessageParamUnion{openai.UserMessage("hi")}}
	answer, err := s.assistant.askCached(t.Context(), "ann", params, func(string) {})
	require.NoError(t, err)
	assert.Equal(t, reply{Text: "one", FinishReason: "stop"}, answer)
}
