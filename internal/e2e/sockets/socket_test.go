package sockets_test

import (
	"fmt"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestShutdownCutsNoAnswer(t *testing.T) {
	s, a, b := start(t)
	ann, bob, idle := a.connect("ann"), a.connect("bob"), a.connect("ann")
	ann.start(question("m1", "slow tea?"))
	bob.start(question("m1", "slow milk?"))
	bob.Close()
	ann.send(question("m2", "rice?")) // waits for m1
	require.Equal(t, "[failed]", ann.ask(question("", "")), "The pod has read m2.")

	a.Terminate()
	a.WaitFor("shutting down")
	assert.Equal(t, "[reconnect]", idle.ask(question("m3", "soup?")))

	s.model.release()
	assert.ElementsMatch(t, []string{"[done]1: slow tea", "[done]3: rice"}, []string{ann.last().String(), ann.last().String()})
	assert.Zero(t, a.ExitCode(), "Idle sockets do not delay the shutdown.")

	assert.Equal(t, "[done]2: slow milk", b.connect("bob").ask(question("m1", "slow milk?")))
	assert.Equal(t, "[done]4: soup", b.connect("ann").ask(question("m3", "soup?")))
}

func TestSilentModelDoesNotSilenceTheSocket(t *testing.T) {
	s, a, _ := start(t)
	ann := a.connect("ann")
	require.Equal(t, "[done]1: tea", ann.ask(question("m1", "tea?"))) // must get no heartbeat afterwards
	ann.start(question("m2", "slow?"))

	for range 2 {
		since := time.Now()
		heartbeat, err := ann.read()
		require.NoError(t, err)
		assert.Equal(t, reply{ID: "m2", Kind: "text"}, heartbeat)
		assert.Less(t, time.Since(since), 20*time.Second, "The page allows 30 s, including 10 s of waiting for the key.")
	}

	s.model.release()
	assert.Equal(t, "[done]2: slow", ann.last().String())
}

func TestSocketRunsAtMostFourMessages(t *testing.T) {
	s, a, _ := start(t)
	ann := a.connect("ann")
	for i := range 300 {
		ann.send(message{Chat: strconv.Itoa(i), ID: "m1", Text: "slow?"})
	}
	for range 296 {
		require.Equal(t, "busy", ann.last().Kind)
	}
	assert.Contains(t, a.connect("bob").ask(question("m1", "milk?")), "[done]")

	s.model.release()
	for range 4 {
		require.Equal(t, "done", ann.last().Kind)
	}
	assert.Equal(t, "[done]6: rice", ann.ask(question("m2", "rice?")))
}

const burstChats, burstSize = 3, 120

// Each user sends the same messages to both pods, and resends each message that gets "busy".
func TestBurstPaysOnceForEachMessage(t *testing.T) {
	s, a, b := start(t)

	var clients sync.WaitGroup
	for _, user := range []string{"ann", "bob"} {
		for _, p := range []*pod{a, b} {
			conn := p.connect(user).Conn
			clients.Go(func() {
				t.Run(user, func(t *testing.T) { sendBurst(client{conn, t}, user) })
			})
		}
	}
	clients.Wait()

	assert.Equal(t, 2*burstSize, len(s.model.calls()))
	for _, user := range []string{"ann", "bob"} {
		assert.Equal(t, burstSize*tokensPerAnswer, s.usedTokens(user))

		for chat := range burstChats {
			history := a.history(user, strconv.Itoa(chat))
			require.Len(t, history, burstSize/burstChats)
			for _, turn := range history {
				topic, _, _ := strings.Cut(turn, "?")
				require.True(t, strings.HasSuffix(turn, ": "+topic), "Each answer follows its question: %s", turn)
			}
		}
	}
}

// sendBurst sends all messages at once. It then resends the rejected ones, three at a time so that the socket has room.
func sendBurst(c client, user string) {
	var pending []string
	for i := range burstSize {
		pending = append(pending, strconv.Itoa(i))
	}

	for size := burstSize; len(pending) > 0; size = min(3, len(pending)) {
		for _, id := range pending[:size] {
			number, _ := strconv.Atoi(id)
			c.send(message{Chat: strconv.Itoa(number % burstChats), ID: id, Text: user + id + "?"})
		}
		pending = pending[size:]

		for range size {
			last := c.last()
			if last.Kind == "busy" {
				pending = append(pending, last.ID)
				continue
			}
			require.Regexp(c.t, `^\[done\]\d+: `+user+last.ID+`$`, last.String())
		}
	}
}

func TestUnreadableMessageClosesOnlyItsSocket(t *testing.T) {
	s, a, _ := start(t)
	padded := func(size int) string {
		const start, end = `{"chat":"1","id":"m1","text":"tea?",`, `"stop":false}`
		return fmt.Sprint(start, strings.Repeat(" ", size-len(start)-len(end)), end)
	}
	bob := a.connect("bob")

	for name, text := range map[string]string{"too large": padded(1<<20 + 1), "not JSON": "tea?", "empty": "", "wrong type": `{"chat":1}`} {
		ann := a.connect("ann")
		_ = ann.WriteMessage(websocket.TextMessage, []byte(text)) // The pod can close the socket during this write.
		_, err := ann.read()
		require.Error(t, err, name)
		assert.False(t, os.IsTimeout(err), "%s: the socket is still open", name)
	}

	require.NoError(t, bob.WriteMessage(websocket.TextMessage, []byte(padded(1<<20))))
	assert.Equal(t, "[done]1: tea", bob.last().String())
	assert.Len(t, s.model.calls(), 1)
}

func TestSocketNeedsAUserAndItsOwnOrigin(t *testing.T) {
	_, a, _ := start(t)
	for status, header := range map[int]http.Header{
		http.StatusSwitchingProtocols: {"Cookie": {"token=ann-token"}, "Origin": {"http://" + a.addr}},
		http.StatusForbidden:          {"Cookie": {"token=ann-token"}, "Origin": {"http://other.test"}},
		http.StatusUnauthorized:       {"Origin": {"http://" + a.addr}},
	} {
		conn, response, err := a.upgrade(header)
		if err == nil {
			conn.Close()
		}
		require.NotNil(t, response)
		assert.Equal(t, status, response.StatusCode)
	}
}

func TestSilentClientDoesNotKeepTheChat(t *testing.T) {
	s, a, b := start(t)
	silent := a.connect("ann")
	require.NoError(t, silent.NetConn().(*net.TCPConn).SetReadBuffer(64<<10))
	silent.send(question("m1", "huge?"))
	s.model.awaitCall("huge?")

	// The reply is too large for a record, but the history has the answer.
	assert.Equal(t, "[failed]", b.connect("ann").askUntilAnswered(question("m1", "huge?")))
	assert.Len(t, s.model.calls(), 1)
	assert.True(t, strings.HasPrefix(b.history("ann", "1")[0], "huge? [done]1: <<<"))
}
