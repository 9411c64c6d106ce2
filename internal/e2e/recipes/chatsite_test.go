package recipes_test

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"path"
	"strings"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// This file starts the pods of a chatService, and plays the part of its web page.

// startInBubble starts the model and two pods on the fake clock.
func (s *chatService) startInBubble(t *testing.T) {
	server := sitetest.Serve(t, &s.model, false)
	s.model.url = server.URL
	s.model.client = &http.Client{Transport: quota.Transport(server.Client().Transport)}

	s.store = bubble.NewStore(t, bubble.Single)
	s.startPods(t, func() redis.UniversalClient {
		link := s.store.NewLink()
		link.Delay(s.roundTrip/2, s.roundTrip/2)
		return link.Client()
	})
}

// startOnRedis starts the model, a real Redis and two pods.
func (s *chatService) startOnRedis(t *testing.T) {
	s.model.url = sitetest.Serve(t, &s.model, false).URL
	s.model.client = modelClient

	addr := redistest.Start(t).Addr()
	s.startPods(t, func() redis.UniversalClient {
		rdb := redis.NewClient(&redis.Options{Addr: addr})
		t.Cleanup(func() { _ = rdb.Close() })
		return rdb
	})
}

func (s *chatService) startPods(t *testing.T, connect func() redis.UniversalClient) {
	s.chats = map[string]storedChat{}
	s.model.finish = make(chan struct{})
	for range 2 {
		s.startPod(t, connect())
	}

	t.Cleanup(func() { // A detached answer would delay the end of its server.
		select {
		case <-s.model.finish:
		default:
			close(s.model.finish)
		}
		s.background.Wait()
	})
}

func (s *chatService) startPod(t *testing.T, rdb redis.UniversalClient) {
	router := gin.New()
	router.Use(gin.RecoveryWithWriter(io.Discard))
	router.StaticFile("/", "testdata/eventsource.html")
	router.Use(func(c *gin.Context) { // as in gin's example of server-sent events
		if c.GetHeader("Accept") == "text/event-stream" {
			c.Header("Content-Type", "text/event-stream")
		}
	})
	authenticate := func(c *gin.Context) {
		name, _, _ := strings.Cut(c.GetHeader("Authorization"), ".")
		c.Set("userID", cmp.Or(name, "ann"))
	}

	started := make(chan bool)
	stop := make(chan struct{})
	go func() {
		defer close(started)
		assert.NoError(t, runChatPod(router, rdb, authenticate, s, func(locks lock.Locker, budget *quota.Budget) {
			s.locks = locks
			s.budget = budget
			started <- true
			<-stop
		}))
	}()
	t.Cleanup(func() {
		close(stop)
		<-started
	})

	require.True(t, <-started)
	s.pods = append(s.pods, sitetest.Serve(t, router, false))
}

// messages returns the history of the user's chat 1. All users have a chat with that ID.
func (s *chatService) messages(user string) []string { return s.load(user + "/1").messages }

var dailyTokens = quota.Tokens(200_000, quota.PerDay(nil))

func (s *chatService) usedTokens(t *testing.T, user string) int {
	balance, err := s.budget.Balance(t.Context(), quota.Account{Scope: "user", Subject: user}, dailyTokens)
	require.NoError(t, err)
	return int(balance.Used)
}

// withToken sets a token, which is the user's name with an optional suffix, as in "ann.new". The default user is ann.
func withToken(token string) sitetest.Change { return sitetest.Set("Authorization", token) }

var (
	asBob        = withToken("bob")
	toRegenerate = sitetest.Path("/chats/1/regenerate")
	toJSON       = sitetest.Path("/chats/1/json")
	toTitle      = sitetest.Path("/chats/1/title")
)

// What ask returns for an error.
const (
	shownBusy       = "[error]The chat cannot answer now."
	shownLowBudget  = "[error]Today's budget is too low."
	shownIncomplete = "[error]The answer is incomplete."
)

// send posts a question to /chats/1/messages, unless changes name another route.
func (s *chatService) send(pod int, question string, changes ...sitetest.Change) (*http.Response, error) {
	r, _ := http.NewRequest(http.MethodPost, s.pods[pod].URL+"/chats/1/messages", strings.NewReader(question))
	for _, change := range changes {
		change(r)
	}
	return s.pods[pod].Client().Do(r)
}

// ask returns what a page shows for a question: the text, and then "[done]" or "[error]" with its
// message. Like many pages, it ignores the status, reads only one format on each route, and does not wait for
// the end of the response after its last event.
func (s *chatService) ask(pod int, question string, changes ...sitetest.Change) (shown string) {
	response, err := s.send(pod, question, changes...)
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close()

	prefix := "data: "
	switch path.Base(response.Request.URL.Path) {
	case "json", "title", "summary", "questions":
		prefix = ""
	}

	for lines := bufio.NewScanner(response.Body); lines.Scan(); {
		data, ok := strings.CutPrefix(lines.Text(), prefix)
		var event struct{ Type, Text string }
		if !ok || json.Unmarshal([]byte(data), &event) != nil {
			continue
		}

		switch event.Type {
		case "done":
			return shown + event.Text + "[done]"
		case "error":
			return shown + "[error]" + event.Text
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

// sendDelete deletes chat 1, and returns the status.
func (s *chatService) sendDelete(t *testing.T, pod int, changes ...sitetest.Change) int {
	response, err := s.send(pod, "", append(changes, sitetest.Method(http.MethodDelete), sitetest.Path("/chats/1"))...)
	require.NoError(t, err)
	defer response.Body.Close()
	return response.StatusCode
}

func dropAfter(t *testing.T, d time.Duration) sitetest.Change {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return sitetest.Context(ctx)
}
