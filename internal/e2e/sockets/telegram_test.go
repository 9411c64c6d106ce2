package sockets_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
	"unicode/utf16"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

const (
	botSecret     = "ABC-DEF1234ghIkl"
	botToken      = "123456:" + botSecret
	webhookSecret = "the-webhook_secret"
)

// A telegram imitates sendMessage and getUpdates, by https://core.telegram.org/bots/api.
type telegram struct {
	t       *testing.T
	url     string
	updates *updateQueue

	mu         sync.Mutex
	posted     []string           // each like "7 text", with the chat's ID
	floodUntil time.Time          // the end of flood control
	floodAfter int                // the number of posts after which flood control starts once; 0 for never
	failures   []http.HandlerFunc // the responses to the next posts
	attempts   int                // all calls of sendMessage
}

func startTelegram(t *testing.T) *telegram {
	tg := &telegram{t: t, updates: &updateQueue{t: t, nextID: 5000}}
	mux := http.NewServeMux()
	mux.HandleFunc("POST /bot"+botToken+"/sendMessage", tg.sendMessage)
	mux.Handle("POST /bot"+botToken+"/getUpdates", tg.updates)
	mux.HandleFunc("/bot"+botToken+"/", func(_ http.ResponseWriter, r *http.Request) { t.Errorf("unexpected call of %s", r.URL) })
	mux.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) { refuse(w, http.StatusUnauthorized, "Unauthorized", "") })
	tg.url = sitetest.Serve(t, mux, false).URL
	return tg
}

// refuse responds with an error of the API. more has further members of the JSON object.
func refuse(w http.ResponseWriter, status int, description, more string) {
	w.WriteHeader(status)
	fmt.Fprintf(w, `{"ok":false,"error_code":%d,"description":%q%s}`, status, description, more)
}

// sendMessage drops its connection after a post that ends with "dropped".
func (tg *telegram) sendMessage(w http.ResponseWriter, r *http.Request) {
	var post struct {
		ChatID    int64  `json:"chat_id"`
		Text      string `json:"text"`
		ParseMode string `json:"parse_mode"`
	}
	if r.Header.Get("Content-Type") == "application/json" {
		_ = json.NewDecoder(r.Body).Decode(&post)
	}

	tg.mu.Lock()
	defer tg.mu.Unlock()
	tg.attempts++
	switch {
	case len(tg.failures) > 0:
		fail := tg.failures[0]
		tg.failures = tg.failures[1:]
		fail(w, r)
	case strings.TrimSpace(post.Text) == "":
		refuse(w, http.StatusBadRequest, "Bad Request: message text is empty", "")
	case len(utf16.Encode([]rune(post.Text))) > 4096:
		refuse(w, http.StatusBadRequest, "Bad Request: message is too long", "")
	case post.ParseMode != "":
		refuse(w, http.StatusBadRequest, "Bad Request: can't parse entities", "")
	case time.Now().Before(tg.floodUntil):
		refuse(w, http.StatusTooManyRequests, "Too Many Requests: retry after 1", `,"parameters":{"retry_after":1}`)
	default:
		tg.posted = append(tg.posted, fmt.Sprint(post.ChatID, " ", post.Text))
		if len(tg.posted) == tg.floodAfter {
			tg.floodUntil = time.Now().Add(time.Second)
		}
		if strings.HasSuffix(post.Text, "dropped") {
			panic(http.ErrAbortHandler)
		}
		fmt.Fprintf(w, `{"ok":true,"result":{"message_id":%d}}`, len(tg.posted))
	}
}

func (tg *telegram) startFloodControlAfter(posts int) {
	tg.mu.Lock()
	defer tg.mu.Unlock()
	tg.floodAfter = posts
}

// failNextPosts sets the responses to the next calls of sendMessage, which post nothing.
func (tg *telegram) failNextPosts(failures ...http.HandlerFunc) {
	tg.mu.Lock()
	defer tg.mu.Unlock()
	tg.failures = failures
}

// proxyError is the response of the nginx in front of Telegram's server.
func proxyError(status int) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(status)
		fmt.Fprintf(w, "<html><h1>%d %s</h1></html>", status, http.StatusText(status))
	}
}

func (tg *telegram) countAttempts() int {
	tg.mu.Lock()
	defer tg.mu.Unlock()
	return tg.attempts
}

func (tg *telegram) posts() []string {
	tg.mu.Lock()
	defer tg.mu.Unlock()
	return slices.Clone(tg.posted)
}

func (tg *telegram) awaitPosts(n int) {
	tg.t.Helper()
	require.Eventually(tg.t, func() bool { return len(tg.posts()) >= n }, patience, 10*time.Millisecond)
}

// textUpdate is a message in a private chat, whose ID is that of its user. All have one message_id,
// which is unique only within a chat.
func textUpdate(id, user int, text string) string {
	return fmt.Sprintf(`{"update_id":%d,"message":{"message_id":1,"date":1798761600,"from":{"id":%d,"is_bot":false,"first_name":"Ann"},`+
		`"chat":{"id":%[2]d,"type":"private"},"text":%q}}`, id, user, text)
}

func (p *pod) callWebhook(secret, update string) (status int) {
	p.t.Helper()
	answer := sitetest.Post(http.DefaultClient, "http://"+p.addr+"/telegram", sitetest.Body(update),
		sitetest.Set("Content-Type", "application/json"), sitetest.Set("X-Telegram-Bot-Api-Secret-Token", secret))
	require.NoError(p.t, answer.Err)
	return answer.StatusCode
}

func (p *pod) deliver(id, user int, text string) {
	p.t.Helper()
	require.Equal(p.t, http.StatusOK, p.callWebhook(webhookSecret, textUpdate(id, user, text)))
}
