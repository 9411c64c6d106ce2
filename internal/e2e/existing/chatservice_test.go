package existing_test

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/quota"
)

// A chatService has the functions that the reader of existing-chat.md supplies, and a mock model.
// Its two pods share one user's chat.
type chatService struct {
	startsWithoutID bool          // whether the first message has no chat ID
	answerTime      time.Duration // time between the two parts of an answer
	saveTime        time.Duration
	saveErr         error

	// roundTrip is the time for a reply from Redis. It must be 0 if a model call is cancelled, because
	// the call's reader then waits on a mutex for the settlement, which stops the fake clock.
	roundTrip time.Duration

	pods   []*httptest.Server
	store  *bubble.Store
	budget *quota.Budget
	model  *httptest.Server
	client *http.Client // for the model
	calls  atomic.Int32 // calls that have reached the model

	mu      sync.Mutex
	history []string // A question ends with "?".
	changed time.Time
}

const tokensPerAnswer = 50

// startInBubble starts the model and two pods.
func (s *chatService) startInBubble(t *testing.T) {
	s.model = sitetest.Serve(t, http.HandlerFunc(s.serveModel), false)
	s.client = &http.Client{Transport: quota.Transport(s.model.Client().Transport)}

	s.store = bubble.NewStore(t, bubble.Single)
	for range 2 {
		link := s.store.NewLink()
		link.Delay(s.roundTrip/2, s.roundTrip/2)
		s.startPod(t, link.Client())
	}
}

func (s *chatService) startPod(t *testing.T, rdb redis.UniversalClient) {
	router := gin.New()
	router.Use(gin.Recovery())
	router.StaticFile("/", "testdata/eventsource.html")
	authenticate := func(c *gin.Context) { c.Set("userID", "ann") }

	started := make(chan *quota.Budget)
	stop := make(chan struct{})
	go func() {
		defer close(started)
		assert.NoError(t, runChatPod(router, rdb, authenticate, s, func(budget *quota.Budget) {
			started <- budget
			<-stop
		}))
	}()
	t.Cleanup(func() {
		close(stop)
		<-started
	})

	s.budget = <-started
	require.NotNil(t, s.budget)
	s.pods = append(s.pods, sitetest.Serve(t, router, false))
}

// serveModel answers its first call, "tea?", with "1: " and "tea". After "fail?", it omits the second part,
// and after "down?" both parts.
func (s *chatService) serveModel(w http.ResponseWriter, r *http.Request) {
	var call struct{ Messages [1]struct{ Content string } }
	body, _ := io.ReadAll(r.Body)
	_ = json.Unmarshal(body, &call)
	topic := strings.TrimSuffix(call.Messages[0].Content, "?")
	number := s.calls.Add(1)
	if topic == "down" {
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	}

	const chunk = `data: {"object":"chat.completion.chunk","choices":`
	w.Header().Set("Content-Type", "text/event-stream")
	fmt.Fprintf(w, chunk+`[{"delta":{"content":"%d: "}}]}`+"\n\n", number)
	w.(http.Flusher).Flush()
	if !base.Sleep(r.Context(), s.answerTime) || topic == "fail" {
		return
	}

	fmt.Fprintf(w, chunk+`[{"delta":{"content":%q},"finish_reason":"stop"}]}`+"\n\n", topic)
	fmt.Fprint(w, chunk+`[],"usage":{"prompt_tokens":20,"completion_tokens":30}}`+"\n\ndata: [DONE]\n\n")
}

// askModel sends the last question. The question "novel?" needs more than the daily budget.
func (s *chatService) askModel(ctx context.Context, history []string, send func(string)) (text string, err error) {
	question := history[len(history)-1]
	limit := 1000
	if question == "novel?" {
		limit = 300_000
	}

	body := fmt.Sprintf(`{"model":"m","stream":true,"max_tokens":%d,"messages":[{"role":"user","content":%q}]}`, limit, question)
	call, err := http.NewRequestWithContext(ctx, http.MethodPost, s.model.URL+"/v1/chat/completions", strings.NewReader(body))
	if err != nil {
		return "", err
	}
	response, err := s.client.Do(call)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()

	err = io.ErrUnexpectedEOF
	for lines := bufio.NewScanner(response.Body); lines.Scan(); {
		var chunk struct {
			Choices []struct {
				Delta  struct{ Content string }
				Finish string `json:"finish_reason"`
			}
		}
		_ = json.Unmarshal([]byte(strings.TrimPrefix(lines.Text(), "data: ")), &chunk) // Other lines have no choices.
		for _, choice := range chunk.Choices {
			text += choice.Delta.Content
			send(choice.Delta.Content)
			if choice.Finish != "" {
				err = nil
			}
		}
	}
	return text, err
}

func (s *chatService) postQuestion(c *gin.Context) {
	if open, age := s.openQuestion(); open && age < 5*time.Second {
		c.JSON(http.StatusConflict, gin.H{"type": "error", "text": "Another question is open."})
		return
	}
	s.add(questionOf(c))
}

func questionOf(c *gin.Context) string {
	body, _ := c.GetRawData()
	return cmp.Or(string(body), c.Query("text"))
}

func (s *chatService) saveQuestion(c *gin.Context) (history []string, ok bool) {
	if c.FullPath() != "/chats/:chat/answer" {
		s.add(questionOf(c))
	}

	if open, _ := s.openQuestion(); !open {
		deny(c.Writer, c.Request, middleware.Denial{Status: http.StatusConflict})
		return nil, false
	}
	return s.messages(), true
}

func (s *chatService) openQuestion() (open bool, age time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	open = len(s.history) > 0 && strings.HasSuffix(s.history[len(s.history)-1], "?")
	return open, time.Since(s.changed)
}

func (s *chatService) saveAnswer(ctx context.Context, _ []string, text string, complete bool) error {
	time.Sleep(s.saveTime)
	if err := cmp.Or(ctx.Err(), s.saveErr); err != nil {
		return err
	}

	if !complete {
		text += "…"
	}
	s.add(text)
	return nil
}

func (s *chatService) add(message string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.history = append(s.history, message)
	s.changed = time.Now()
}

func (s *chatService) messages() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.history)
}

// ask returns what a page shows for a question: the text, and then "[done]" or "[error]" with its
// message. Like a page, it does not wait for the end of the response after those events.
func (s *chatService) ask(pod int, question string, changes ...sitetest.Change) (shown string) {
	r, _ := http.NewRequest(http.MethodPost, s.pods[pod].URL+"/chats/1/messages", strings.NewReader(question))
	for _, change := range changes {
		change(r)
	}
	response, err := s.pods[pod].Client().Do(r)
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close()

	for lines := bufio.NewScanner(response.Body); lines.Scan(); {
		var event struct{ Type, Text string }
		_ = json.Unmarshal([]byte(strings.TrimPrefix(lines.Text(), "data: ")), &event) // Other lines have no text.
		if event.Type == "done" || event.Type == "error" {
			return shown + "[" + event.Type + "]" + event.Text
		}
		shown += event.Text
	}
	return shown
}

// startAsking is like ask, but runs in the background.
func (s *chatService) startAsking(pod int, question string, changes ...sitetest.Change) <-chan string {
	shown := make(chan string, 1)
	go func() { shown <- s.ask(pod, question, changes...) }()
	return shown
}

func dropAfter(t *testing.T, d time.Duration) sitetest.Change {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return sitetest.Context(ctx)
}
