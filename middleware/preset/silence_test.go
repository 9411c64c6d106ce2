package preset_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// A phone is a client whose connection accepts no bytes while it has no network.
type phone struct {
	*httptest.ResponseRecorder
	network <-chan struct{} // closed when the network returns
}

func (p phone) Write(b []byte) (int, error) {
	<-p.network
	return p.ResponseRecorder.Write(b)
}

func (p phone) WriteString(s string) (int, error) { return p.Write([]byte(s)) }

func TestSilentClientFreesItsChat(t *testing.T) {
	const events = 1500
	model := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		for i := range events {
			writeWord(w, fmt.Sprintf("%0300d", i))
		}
		writeDone(w)
	})
	message := func(id string) *http.Request {
		r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(id))
		r.Header.Set("Idempotency-Key", id)
		return r
	}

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
				locks := open(t, bubble.NewStore(t, bubble.Single).NewLink())
				guard, err := preset.Chat(locks, preset.ChatConfig{User: keyfuncs.Const("ann"), Session: keyfuncs.Const("chat")})
				require.NoError(t, err)
				chat := httplock.Wrap(guard)(model)

				network := make(chan struct{})
				first := phone{httptest.NewRecorder(), network}
				var serving sync.WaitGroup
				serving.Go(func() { chat.ServeHTTP(first, message("first")) })
				time.Sleep(31 * time.Second)

				next := httptest.NewRecorder()
				chat.ServeHTTP(next, message("next"))
				assert.Equal(t, http.StatusOK, next.Code)

				retry := httptest.NewRecorder()
				chat.ServeHTTP(retry, message("first"))
				assert.Equal(t, "true", retry.Header().Get("Idempotency-Replayed"))
				assert.Equal(t, events+2, strings.Count(retry.Body.String(), "data: "))

				time.Sleep(time.Minute)
				close(network)
				serving.Wait()
				assert.True(t, strings.HasSuffix(first.Body.String(), retry.Body.String()), "the client that returns gets the whole answer")
			})
		})
	}
}
