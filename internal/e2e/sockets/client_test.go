package sockets_test

import (
	"encoding/json"
	"net/http"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/quota"
)

// patience limits each read of a client. It exceeds every wait of the guide's code.
const patience = 11 * time.Minute

// A client is one user's socket to one pod.
type client struct {
	*websocket.Conn
	t *testing.T
}

// question returns a message for chat 1.
func question(id, text string) message { return message{Chat: "1", ID: id, Text: text} }

var stop = message{Chat: "1", Stop: true}

func (p *pod) upgrade(header http.Header) (*websocket.Conn, *http.Response, error) {
	dialer := websocket.Dialer{NetDialContext: p.dial}
	return dialer.Dial("ws://chat.test/socket", header)
}

func (p *pod) connect(t *testing.T, user string) client {
	conn, _, err := p.upgrade(http.Header{"X-User": {user}})
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	return client{conn, t}
}

func (c client) send(m message) {
	c.t.Helper()
	require.NoError(c.t, c.WriteJSON(m))
}

func (c client) read() (r reply, err error) {
	_ = c.SetReadDeadline(time.Now().Add(patience))
	err = c.ReadJSON(&r)
	return r, err
}

// discardReplies reads until the socket closes.
func (c client) discardReplies() {
	for {
		if _, err := c.read(); err != nil {
			return
		}
	}
}

// start sends m, and waits for the first text of its answer.
func (c client) start(m message) {
	c.t.Helper()
	c.send(m)
	r, err := c.read()
	require.NoError(c.t, err)
	require.Equal(c.t, "text", r.Kind)
	require.Equal(c.t, m.ID, r.ID)
}

// last returns the next last reply.
func (c client) last() reply {
	c.t.Helper()
	for {
		r, err := c.read()
		require.NoError(c.t, err)
		if r.Kind != "text" {
			return r
		}
	}
}

// ask sends m, and returns its last reply, such as "[done]1: tea".
func (c client) ask(m message) string {
	c.t.Helper()
	c.send(m)
	return c.last().String()
}

// askUntilAnswered is like ask, but resends m after "busy" for up to a minute, as the guide's page does.
func (c client) askUntilAnswered(m message) string {
	c.t.Helper()
	deadline := time.Now().Add(time.Minute)
	for {
		last := c.ask(m)
		if last != "[busy]" || time.Now().After(deadline) {
			return last
		}
		time.Sleep(time.Second)
	}
}

func (p *pod) request(user, path string, changes ...sitetest.Change) sitetest.Answer {
	httpClient := &http.Client{Transport: &http.Transport{DialContext: p.dial, DisableKeepAlives: true}}
	return sitetest.Post(httpClient, "http://chat.test"+path, append(changes, sitetest.Set("X-User", user))...)
}

// post sends a question for chat 1 over HTTP.
func (p *pod) post(user, text string) sitetest.Answer {
	return p.request(user, "/chats/1/messages", sitetest.Body(text))
}

// deliver sends m to the bot's webhook, as an event with the ID event.
func (p *pod) deliver(t *testing.T, event, user string, m message) {
	t.Helper()
	body, err := json.Marshal(m)
	require.NoError(t, err)

	answer := p.request(user, "/bot", sitetest.Body(string(body)), sitetest.Set("Event-Id", event))
	require.NoError(t, answer.Err)
	require.Equal(t, http.StatusOK, answer.StatusCode)
}

func (p *pod) usedTokens(t *testing.T, user string) int {
	balance, err := p.budget.Balance(t.Context(), quota.Account{Scope: "user", Subject: user}, quota.Tokens(200_000, quota.PerDay(nil)))
	require.NoError(t, err)
	return int(balance.Used)
}
