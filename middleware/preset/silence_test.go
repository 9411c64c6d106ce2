package preset_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// A phone is a client whose connection accepts no bytes until its network returns.
type phone struct {
	*httptest.ResponseRecorder
	returns        time.Time
	bytesPerSecond int

	connection context.Context // cancelled by a write deadline
	cut        context.CancelFunc
	done       chan struct{} // closed when the response has ended
}

// sendFromPhone sends the first message of a chat in the background.
func sendFromPhone(t *testing.T, chat http.Handler, silence time.Duration, bytesPerSecond int) *phone {
	p := &phone{ResponseRecorder: httptest.NewRecorder(), returns: time.Now().Add(silence), bytesPerSecond: bytesPerSecond}
	p.connection, p.cut = context.WithCancel(t.Context())
	p.done = make(chan struct{})

	go func() {
		defer close(p.done)
		defer func() { _ = recover() }() // net/http recovers from an abort too.
		chat.ServeHTTP(p, chatMessage("first"))
	}()
	return p
}

func (p *phone) Write(b []byte) (int, error) {
	transfer := time.Duration(len(b)) * time.Second / time.Duration(p.bytesPerSecond)
	if !base.Sleep(p.connection, max(time.Until(p.returns), transfer)) {
		return 0, os.ErrDeadlineExceeded
	}
	return p.ResponseRecorder.Write(b)
}

func (p *phone) WriteString(s string) (int, error) { return p.Write([]byte(s)) }

func (p *phone) SetWriteDeadline(at time.Time) error {
	time.AfterFunc(time.Until(at), p.cut)
	return nil
}

func chatMessage(id string) *http.Request {
	r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(id))
	r.Header.Set("Idempotency-Key", id)
	return r
}

func sendMessage(chat http.Handler, id string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	chat.ServeHTTP(w, chatMessage(id))
	return w
}

const longAnswerWords = 1500

// newLongChat returns a chat whose model writes 600 KB in 15 seconds.
func newLongChat(t *testing.T, locks lock.Locker, opts ...middleware.Option) (*middleware.Guard, http.Handler) {
	guard, err := preset.Chat(locks, preset.ChatConfig{User: keyfuncs.Const("ann"), Session: keyfuncs.Const("chat")}, opts...)
	require.NoError(t, err)

	return guard, httplock.Wrap(guard)(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		for i := range longAnswerWords {
			writeWord(w, fmt.Sprintf("%0300d", i))
			time.Sleep(10 * time.Millisecond)
		}
		writeDone(w)
	}))
}

func assertWholeAnswer(t *testing.T, w *httptest.ResponseRecorder) {
	t.Helper()
	assert.Equal(t, longAnswerWords, strings.Count(w.Body.String(), "chat.completion.chunk"))
	assert.Equal(t, 1, strings.Count(w.Body.String(), "[DONE]"))
}

func resumeAnswer(guard *middleware.Guard) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	guard.Resume(w, httptest.NewRequest(http.MethodGet, "/", nil))
	return w
}

func TestSilentClientFreesItsChat(t *testing.T) {
	for name, open := range map[string]func(*testing.T, *bubble.Link) lock.Locker{
		"redislock": func(t *testing.T, link *bubble.Link) lock.Locker { return sitetest.OpenLinkedLocks(t, link) },
		"redsynclock": func(t *testing.T, link *bubble.Link) lock.Locker {
			locks, err := redsynclock.New(link.Client())
			require.NoError(t, err)
			t.Cleanup(func() { assert.NoError(t, locks.Close()) })
			return locks
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				_, chat := newLongChat(t, open(t, bubble.NewStore(t, bubble.Single).NewLink()))
				first := sendFromPhone(t, chat, 2*time.Minute, 1e6)
				time.Sleep(50 * time.Second)

				assert.Equal(t, http.StatusOK, sendMessage(chat, "next").Code)

				retry := sendMessage(chat, "first")
				assert.Equal(t, "true", retry.Header().Get("Idempotency-Replayed"))
				assertWholeAnswer(t, retry)

				<-first.done
				assertWholeAnswer(t, first.ResponseRecorder)
			})
		})
	}
}

func TestResumeDoesNotAbortAClientThatCatchesUp(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		guard, chat := newLongChat(t, memlock.New(), middleware.WithJoin(join.New(nil, join.WithKept(256<<10))))
		first := sendFromPhone(t, chat, 50*time.Second, 20_000)
		time.Sleep(52 * time.Second)

		assertWholeAnswer(t, resumeAnswer(guard))
		<-first.done
		assertWholeAnswer(t, first.ResponseRecorder)
	})
}

func TestResumeAfterASilenceFreesTheKeyOfAnOuterGuard(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		locks := memlock.New()
		guard, chat := newLongChat(t, locks)
		chat = httplock.New(locks, keyfuncs.Const("user"))(chat)
		sendFromPhone(t, chat, time.Hour, 1e6)
		time.Sleep(35 * time.Second)

		assertWholeAnswer(t, resumeAnswer(guard))
		assert.Equal(t, http.StatusOK, sendMessage(chat, "next").Code)
	})
}

// The follower gets the time that it would have had if the handler had not written ahead.
func TestSilentFollowerHasTimeToReturnAfterAResume(t *testing.T) {
	for name, silence := range map[string]time.Duration{"returns": 63 * time.Second, "stays silent": time.Hour} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				guard, chat := newLongChat(t, memlock.New(), middleware.WithJoin(join.New(nil, join.WithKept(256<<10))))
				sendFromPhone(t, chat, time.Hour, 1e6)
				time.Sleep(time.Millisecond)
				follower := sendFromPhone(t, chat, silence, 1e6)
				time.Sleep(time.Minute)

				// The whole answer takes 15 seconds, and the follower gets one more.
				start := time.Now()
				assertWholeAnswer(t, resumeAnswer(guard))
				assert.Less(t, time.Since(start), 16*time.Second)

				if name == "returns" {
					<-follower.done
					assertWholeAnswer(t, follower.ResponseRecorder)
				}
			})
		})
	}
}
