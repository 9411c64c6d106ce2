package agent_test

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

// A mock is the model and the tools.
//
// A message has the form "USER/LABEL PLAN". The model follows the plan of the latest message, with one
// word for each answer. A word names a tool, or several that are joined by "+". A tool with "!" gets
// invalid arguments, one with "?" gets broken JSON, and "#" ends the plan. Each answer's text has the number of earlier answers and the labels
// of the latest messages, as in "2: a,b". The calls of all answers have the same IDs, as with some providers.
type mock struct {
	t   testing.TB
	url string

	mu       sync.Mutex
	requests []request
	rules    []func(request) reaction
}

// A request is a call of the model or of a tool.
type request struct {
	pod        int
	user, name string
	n          int    // number among the user's requests with this name, from 1
	action     string // name that the model has given to a tool call
	key        string // idempotency key of a tool call
	prompt     prompt
}

type reaction struct {
	wait   func() // delays the end of the response
	status int    // replaces the response
	tokens int    // usage of the model
	flood  *hold  // makes the model send text until the pod stops reading, and then arrives
}

type prompt struct {
	Messages []struct {
		Role, Content string
		ToolCalls     []struct {
			ID       string
			Function struct{ Name, Arguments string }
		} `json:"tool_calls"`
		ToolCallID string `json:"tool_call_id"`
	}
	Tools []struct{ Function json.RawMessage }
}

func startMock(t testing.TB) *mock {
	m := &mock{t: t}
	mux := http.NewServeMux()
	mux.HandleFunc("POST /{pod}/chat/completions", m.serveModel)
	mux.HandleFunc("POST /{pod}/{name}/{user}/{action}/{key}", m.serveTool)
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	m.url = server.URL
	return m
}

// on adds a rule that is asked about each request.
func (m *mock) on(rule func(request) reaction) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.rules = append(m.rules, rule)
}

// record counts a request, so a tool has its effect even if its response never arrives.
func (m *mock) record(r *http.Request, req request) (sum reaction) {
	m.mu.Lock()
	defer m.mu.Unlock()
	req.pod, _ = strconv.Atoi(r.PathValue("pod"))
	req.n = 1
	for _, earlier := range m.requests {
		if earlier.user == req.user && earlier.name == req.name {
			req.n++
		}
	}
	m.requests = append(m.requests, req)

	sum.wait = func() {}
	for _, rule := range m.rules {
		one := rule(req)
		sum.status = cmp.Or(one.status, sum.status)
		sum.tokens = cmp.Or(one.tokens, sum.tokens)
		sum.flood = cmp.Or(one.flood, sum.flood)
		if one.wait != nil {
			sum.wait = one.wait
		}
	}
	return sum
}

func (m *mock) requestsOf(user string) []request {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(m.requests), func(r request) bool { return r.user != user })
}

func (m *mock) serveTool(w http.ResponseWriter, r *http.Request) {
	reaction := m.record(r, request{user: r.PathValue("user"), name: r.PathValue("name"), action: r.PathValue("action"), key: r.PathValue("key")})
	reaction.wait()
	w.WriteHeader(cmp.Or(reaction.status, http.StatusOK))
	fmt.Fprint(w, "<b>ok</b>")
}

func (m *mock) serveModel(w http.ResponseWriter, r *http.Request) {
	var p prompt
	if json.NewDecoder(r.Body).Decode(&p) != nil {
		return // The pod was killed.
	}
	m.checkPrompt(p)
	user, text, calls := p.nextAnswer()
	reaction := m.record(r, request{user: user, name: "model", prompt: p})
	if reaction.status != 0 {
		w.Header().Set("Retry-After-Ms", "1")
		http.Error(w, `{"error":{"message":"secret detail"}}`, reaction.status)
		return
	}

	w.Header().Set("Content-Type", "text/event-stream")
	tokens := cmp.Or(reaction.tokens, 10)
	send := func(chunk object) {
		// Some servers give each chunk its own ID, and some repeat the usage in each chunk.
		chunk["id"] = rand.Text()
		chunk["usage"] = object{"prompt_tokens": tokens - 1, "completion_tokens": 1, "total_tokens": tokens}
		data, _ := json.Marshal(chunk)
		fmt.Fprintf(w, "data: %s\n\n", data)
		_ = http.NewResponseController(w).Flush()
	}
	send(object{"choices": []object{{"delta": object{"content": text}}}})
	if reaction.flood != nil {
		flood(reaction.flood, func(text string) { send(object{"choices": []object{{"delta": object{"content": text}}}}) })
	}
	reaction.wait()

	finishReason := "stop"
	if len(calls) > 0 {
		finishReason = "tool_calls"
	}
	send(object{"choices": []object{{"delta": object{"tool_calls": calls}, "finish_reason": finishReason}}})
	send(object{"choices": []object{}})
	fmt.Fprint(w, "data: [DONE]\n\n")
}

// flood sends up to 64 MiB. If one send blocks for a second, stalled arrives, and that send is the last.
func flood(stalled *hold, send func(text string)) {
	for range 1024 {
		timer := time.AfterFunc(time.Second, stalled.arrive)
		send(strings.Repeat("x", 64<<10))
		if !timer.Stop() {
			return
		}
	}
}

type object = map[string]any

// checkPrompt applies OpenAI's rules that each tool call is well formed, and directly followed by its result.
// It also applies Mistral's rule that no user's message directly follows such a result.
func (m *mock) checkPrompt(p prompt) {
	for i, message := range p.Messages {
		if i > 0 && message.Role == "user" {
			assert.NotEqual(m.t, "tool", p.Messages[i-1].Role, "the role before a user's message")
		}
		for j, call := range message.ToolCalls {
			answered := i+j+1 < len(p.Messages) && p.Messages[i+j+1].ToolCallID == call.ID && p.Messages[i+j+1].Content != ""
			assert.True(m.t, answered, "a call has no result in %+v", p.Messages)
			assert.Regexp(m.t, `^[\w-]+$`, call.Function.Name)
			assert.True(m.t, json.Valid([]byte(call.Function.Arguments)), call.Function.Arguments)
		}
	}
}

func (p prompt) nextAnswer() (user, text string, calls []object) {
	var labels, plan []string
	var answers, position int
	for _, message := range p.Messages {
		switch message.Role {
		case "assistant":
			if insertedByService := strings.HasPrefix(message.Content, "("); !insertedByService {
				answers++
				position++
			}
		case "user":
			labels, position = nil, 0
			for part := range strings.SplitSeq(message.Content, "\n\n") {
				words := strings.Fields(part)
				if name, label, ok := strings.Cut(words[0], "/"); ok {
					user, labels, plan = name, append(labels, label), words[1:]
				}
			}
		}
	}

	text = fmt.Sprintf("%d: %s", answers, strings.Join(labels, ","))
	if position >= len(plan) || strings.HasPrefix(plan[position], "#") {
		return user, text, nil
	}
	for i, name := range strings.Split(plan[position], "+") {
		arguments := fmt.Sprintf(`{"action":"%s.%d.%d"}`, labels[len(labels)-1], position, i)
		if tool, ok := strings.CutSuffix(name, "!"); ok {
			name, arguments = tool, `{"action":7}`
		}
		if tool, ok := strings.CutSuffix(name, "?"); ok {
			name, arguments = tool, `{"action":`
		}
		calls = append(calls, object{"index": i, "id": fmt.Sprint("call_", i), "type": "function", "function": object{"name": name, "arguments": arguments}})
	}
	return user, text, calls
}
