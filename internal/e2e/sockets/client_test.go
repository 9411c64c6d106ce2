package sockets_test

import (
	"net/http"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	"github.com/stretchr/testify/require"
)

// message and reply pin the released format of the socket.
type message struct {
	Chat   string `json:"chat,omitempty"`
	ID     string `json:"id,omitempty"`
	Text   string `json:"text,omitempty"`
	Watch  bool   `json:"watch,omitempty"`
	Stop   bool   `json:"stop,omitempty"`
	Delete bool   `json:"delete,omitempty"`
}

type reply struct {
	ID   string `json:"id"`
	Kind string `json:"kind"`
	Text string `json:"text"`
}

func (r reply) String() string { return "[" + r.Kind + "]" + r.Text }

// question returns a message for chat 1.
func question(id, text string) message { return message{Chat: "1", ID: id, Text: text} }

var (
	stop     = message{Chat: "1", Stop: true}
	deletion = message{Chat: "1", ID: "d1", Delete: true}
)

// A client is one user's socket to one pod.
type client struct {
	*websocket.Conn
	t *testing.T
}

func (p *pod) upgrade(header http.Header) (*websocket.Conn, *http.Response, error) {
	return new(websocket.Dialer).Dial("ws://"+p.addr+"/socket", header)
}

func (p *pod) connect(user string) client {
	p.t.Helper()
	conn, _, err := p.upgrade(http.Header{"Cookie": {"token=" + user + "-token"}})
	require.NoError(p.t, err)
	p.t.Cleanup(func() { conn.Close() })
	return client{conn, p.t}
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

// start sends m, and waits for the first text of its answer.
func (c client) start(m message) {
	c.t.Helper()
	c.send(m)
	for {
		r, err := c.read()
		require.NoError(c.t, err)
		require.Equal(c.t, "text", r.Kind)
		require.Equal(c.t, m.ID, r.ID)
		if r.Text != "" {
			return
		}
	}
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

// askUntilAnswered is like ask, but resends m after "busy", as the page does.
func (c client) askUntilAnswered(m message) string {
	c.t.Helper()
	deadline := time.Now().Add(patience)
	for {
		last := c.ask(m)
		if last != "[busy]" || time.Now().After(deadline) {
			return last
		}
		time.Sleep(time.Second)
	}
}
