package sockets_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gorilla/websocket"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestShutdownCutsNoAnswer(t *testing.T) {
	inBubble(t, 8*time.Second, func(t *testing.T, a, b *pod) {
		ann, bob, idle := a.connect(t, "ann"), a.connect(t, "bob"), a.connect(t, "ann")
		ann.start(question("m1", "tea?"))
		bob.start(question("m1", "milk?"))
		bob.Close()
		ann.send(question("m2", "rice?")) // waits for m1
		synctest.Wait()

		began := time.Now()
		go a.terminate()
		synctest.Wait()
		assert.Equal(t, "[reconnect]", idle.ask(question("m3", "soup?")))
		assert.Equal(t, "[done]1: tea", ann.last().String())
		assert.Equal(t, "[done]3: rice", ann.last().String())
		time.Sleep(200 * time.Millisecond)
		a.terminate()
		assert.Equal(t, 16200*time.Millisecond, time.Since(began), "Idle sockets do not delay the shutdown.")

		assert.Equal(t, "[done]2: milk", b.connect(t, "bob").ask(question("m1", "milk?")))
		assert.Equal(t, "[done]4: soup", b.connect(t, "ann").ask(question("m3", "soup?")))
		assert.Equal(t, []string{"tea?", "milk?", "rice?", "soup?"}, app.modelCalls())
	})
}

func TestSocketRunsAtMostFourMessages(t *testing.T) {
	inBubble(t, time.Second, func(t *testing.T, a, _ *pod) {
		ann := a.connect(t, "ann")
		for i := range 300 {
			ann.send(message{Chat: strconv.Itoa(i), ID: "m1", Text: "tea?"})
		}
		synctest.Wait()
		assert.EqualValues(t, 4, a.running.Load())
		assert.Equal(t, "[done]5: milk", a.connect(t, "bob").ask(question("m1", "milk?")))

		kinds := map[string]int{}
		for range 300 {
			kinds[ann.last().Kind]++
		}
		assert.Equal(t, map[string]int{"done": 4, "busy": 296}, kinds)

		synctest.Wait()
		assert.Equal(t, "[done]6: rice", ann.ask(question("m2", "rice?")))
	})
}

// Each user sends the same 300 messages to both pods, and resends each message that gets "busy".
func TestBurstPaysOnceForEachMessage(t *testing.T) {
	const count = 300
	a, b := startOnRedis(t)

	var clients sync.WaitGroup
	for _, user := range []string{"ann", "bob"} {
		for _, p := range []*pod{a, b} {
			clients.Go(func() {
				t.Run(user, func(t *testing.T) { sendBurst(p.connect(t, user), user, count) })
			})
		}
	}
	clients.Wait()

	assert.Equal(t, 2*count, len(app.modelCalls()))
	for _, user := range []string{"ann", "bob"} {
		assert.Equal(t, count*tokensPerAnswer, a.usedTokens(t, user))

		for chat := range burstChats {
			history := app.history(user + "/" + strconv.Itoa(chat))
			require.Len(t, history, 2*count/burstChats)
			for i := 0; i < len(history); i += 2 {
				_, topic, _ := strings.Cut(history[i+1], ": ")
				require.Equal(t, history[i], topic+"?", "Each answer follows its question.")
			}
		}
	}
}

const burstChats = 3

// sendBurst sends count messages at once. It then resends the rejected ones, three at a time so that the socket has room.
func sendBurst(c client, user string, count int) {
	var pending []string
	for i := range count {
		pending = append(pending, strconv.Itoa(i))
	}

	for size := count; len(pending) > 0; size = min(3, len(pending)) {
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
	padded := func(size int) string {
		const start, end = `{"chat":"1","id":"m1","text":"tea?",`, `"stop":false}`
		return fmt.Sprint(start, strings.Repeat(" ", size-len(start)-len(end)), end)
	}

	for name, text := range map[string]string{"too large": padded(1<<20 + 1), "not JSON": "tea?", "empty": "", "wrong type": `{"chat":1}`} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, time.Second, func(t *testing.T, a, _ *pod) {
				ann, bob := a.connect(t, "ann"), a.connect(t, "bob")
				require.NoError(t, bob.WriteMessage(websocket.TextMessage, []byte(padded(1<<20))))

				_ = ann.WriteMessage(websocket.TextMessage, []byte(text)) // The pod can close the socket during this write.
				_, err := ann.read()
				require.Error(t, err)
				assert.False(t, os.IsTimeout(err), "The socket is still open.")

				assert.Equal(t, "[done]1: tea", bob.last().String())
				assert.Len(t, app.modelCalls(), 1)
			})
		})
	}
}

func TestSocketRejectsAnotherOrigin(t *testing.T) {
	inBubble(t, 0, func(t *testing.T, a, _ *pod) {
		for origin, status := range map[string]int{"http://chat.test": http.StatusSwitchingProtocols, "http://other.test": http.StatusForbidden} {
			conn, response, err := a.upgrade(http.Header{"X-User": {"ann"}, "Origin": {origin}})
			if err == nil {
				conn.Close()
			}
			require.NotNil(t, response)
			assert.Equal(t, status, response.StatusCode, origin)
		}
	})
}

func TestSilentClientDoesNotKeepTheChat(t *testing.T) {
	inBubble(t, time.Second, func(t *testing.T, a, b *pod) {
		// A pipe has no buffer, so the first write to a client that does not read blocks.
		near, far := net.Pipe()
		go a.srv.Serve(&oneConn{conn: far})
		a.dial = func(context.Context, string, string) (net.Conn, error) { return near, nil }

		silent := a.connect(t, "ann")
		began := time.Now()
		silent.send(question("m1", "tea?"))
		synctest.Wait()

		assert.Equal(t, "[done]1: tea", b.connect(t, "ann").ask(question("m1", "tea?")))
		assert.Equal(t, 5*time.Second, time.Since(began))
		assert.Len(t, app.modelCalls(), 1)

		_, err := silent.read()
		assert.True(t, websocket.IsCloseError(err, websocket.CloseAbnormalClosure), "The socket must be closed: %v", err)
	})
}

// A oneConn is a listener that accepts one connection.
type oneConn struct{ conn net.Conn }

func (l *oneConn) Accept() (net.Conn, error) {
	conn := l.conn
	if conn == nil {
		return nil, net.ErrClosed
	}
	l.conn = nil
	return conn, nil
}

func (l *oneConn) Close() error   { return nil }
func (l *oneConn) Addr() net.Addr { return &net.TCPAddr{} }
