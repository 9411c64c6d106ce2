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
	botToken      = "123456:ABC-DEF1234ghIkl"
	webhookSecret = "the-webhook_secret"
)

// A telegram imitates sendMessage, by https://core.telegram.org/bots/api.
type telegram struct {
	t   *testing.T
	url string

	mu         sync.Mutex
	posted     []string  // each like "7 text", with the chat's ID
	floodUntil time.Time // the end of flood control
	floodAfter int       // the number of posts after which flood control starts once; 0 for never
}

func startTelegram(t *testing.T) *telegram {
	tg := &telegram{t: t}
	mux := http.NewServeMux()
	mux.HandleFunc("POST /bot"+botToken+"/sendMessage", tg.sendMessage)
	tg.url = sitetest.Serve(t, mux, false).URL
	return tg
}

// sendMessage drops its connection after a post that ends with "dropped".
func (tg *telegram) sendMessage(w http.ResponseWriter, r *http.Request) {
	refuse := func(status int, description, more string) {
		w.WriteHeader(status)
		fmt.Fprintf(w, `{"ok":false,"error_code":%d,"description":%q%s}`, status, description, more)
	}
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
	switch {
	case strings.TrimSpace(post.Text) == "":
		refuse(http.StatusBadRequest, "Bad Request: message text is empty", "")
	case len(utf16.Encode([]rune(post.Text))) > 4096:
		refuse(http.StatusBadRequest, "Bad Request: message is too long", "")
	case post.ParseMode != "":
		refuse(http.StatusBadRequest, "Bad Request: can't parse entities", "")
	case time.Now().Before(tg.floodUntil):
		refuse(http.StatusTooManyRequests, "Too Many Requests: retry after 1", `,"parameters":{"retry_after":1}`)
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
