package preset_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/internal/testkit/zktest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/zklock"
)

// A chatBackend returns the Locker and the Store of a new pod.
type chatBackend func() (locks, store lock.Locker)

// eachChatBackend runs test on every Locker. Those without streams get a Redis Store.
func eachChatBackend(t *testing.T, test func(*testing.T, chatBackend)) {
	t.Parallel()

	withRedis := func(name string, start func(*testing.T) func(*redistest.Server) lock.Locker) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			server, open := redistest.Start(t), start(t)
			test(t, func() (lock.Locker, lock.Locker) {
				if l := open(server); strings.HasPrefix(name, "red") {
					return l, l
				} else {
					return l, sitetest.OpenLocks(t, server)
				}
			})
		})
	}

	t.Run("memlock", func(t *testing.T) {
		locks := memlock.New()
		test(t, func() (lock.Locker, lock.Locker) { return locks, locks })
	})
	withRedis("redislock", func(t *testing.T) func(*redistest.Server) lock.Locker {
		return func(s *redistest.Server) lock.Locker { return sitetest.OpenLocks(t, s) }
	})
	withRedis("redsynclock", func(t *testing.T) func(*redistest.Server) lock.Locker {
		return func(s *redistest.Server) lock.Locker { return openRedsync(t, s.Client()) }
	})

	if !testkit.Full {
		return
	}
	withRedis("redislock-serverless", func(t *testing.T) func(*redistest.Server) lock.Locker {
		return func(s *redistest.Server) lock.Locker { return openServerless(t, s) }
	})

	withRedis("pglock", func(t *testing.T) func(*redistest.Server) lock.Locker {
		db := pgtest.Pool(t, pgtest.Start(t).URL("postgres"))
		require.NoError(t, pglock.Migrate(t.Context(), db))
		return func(*redistest.Server) lock.Locker {
			l, err := pglock.New(db)
			require.NoError(t, err)
			t.Cleanup(func() { assert.NoError(t, l.Close()) })
			return l
		}
	})

	withRedis("zklock", func(t *testing.T) func(*redistest.Server) lock.Locker {
		server := zktest.Start(t)
		return func(*redistest.Server) lock.Locker {
			l, err := zklock.New([]string{server.Addr()}, zklock.WithTimeout(testkit.LongTimeout))
			require.NoError(t, err)
			t.Cleanup(func() { assert.NoError(t, l.Close()) })
			return l
		}
	})
}

// A chatService is preset.Chat on two pods.
type chatService struct {
	t     *testing.T
	pods  [2]*httptest.Server
	locks lock.Locker // Locker of the second pod
}

type messageIDKey struct{}

// startChat serves model. options returns the further options of one pod.
func startChat(t *testing.T, backend chatBackend, model http.Handler, options func(store lock.Locker) []middleware.Option) *chatService {
	s := &chatService{t: t}
	for i := range s.pods {
		locks, store := backend()
		opts := []middleware.Option{middleware.WithWait(testkit.LongTimeout), middleware.WithObserver(func(context.Context, lock.Event) {})}
		if options != nil {
			opts = append(opts, options(store)...)
		}
		g, err := preset.Chat(locks, preset.ChatConfig{User: user, Session: keyfuncs.Const("chat"), Store: store}, opts...)
		require.NoError(t, err)

		mux, guarded := http.NewServeMux(), httplock.Wrap(g)(model)
		mux.HandleFunc("GET /", g.Resume)
		mux.HandleFunc("POST /stop", g.Stop)
		mux.HandleFunc("POST /", func(w http.ResponseWriter, r *http.Request) {
			guarded.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), messageIDKey{}, r.Header.Get("X-Message"))))
		})
		s.pods[i], s.locks = sitetest.Serve(t, mux, false), locks
	}
	return s
}

// sharingPod returns the pod to which a duplicate can go if its leader runs on the pod leader. That is wanted,
// except with memlock, whose guards have separate Sharers.
func (s *chatService) sharingPod(leader, wanted int) int {
	if _, local := s.locks.(*memlock.Locker); local {
		return leader
	}
	return wanted
}

// A chatRequest sends a message. Without a text, it asks the stream route.
type chatRequest struct {
	pod                 int
	user, id, key, text string // The guard does not compare id, which identifies the message for the model.
	lastEventID         string
}

// A chatReply is what one client has received. Its fields are valid after done is closed.
type chatReply struct {
	words   []string
	lastID  string
	err     error         // nil after [DONE]
	started chan struct{} // closed after the first word
	done    chan struct{} // closed after [DONE] or an error, and before the end of the response
	leave   context.CancelFunc
}

var errNothingRuns = errors.New("204")

func (s *chatService) send(q chatRequest) *chatReply {
	ctx, leave := context.WithTimeout(s.t.Context(), 2*testkit.LongTimeout)
	reply := &chatReply{started: make(chan struct{}), done: make(chan struct{}), leave: leave}
	r, _ := http.NewRequestWithContext(ctx, http.MethodPost, s.pods[q.pod].URL, strings.NewReader(q.text))
	if r.GetBody = nil; q.text == "" { // Without GetBody, net/http repeats no request.
		r.Method = http.MethodGet
	}
	r.Host = "chat.test"
	for name, value := range map[string]string{"X-User": q.user, "X-Message": q.id, "Idempotency-Key": q.key, "Last-Event-Id": q.lastEventID} {
		if value != "" {
			r.Header.Set(name, value)
		}
	}

	go func() {
		defer leave()
		resp, err := s.pods[q.pod].Client().Do(r)
		if reply.err = err; err == nil {
			defer resp.Body.Close()
			defer io.Copy(io.Discard, resp.Body)
			reply.err = reply.read(resp)
		}
		close(reply.done)
	}()
	return reply
}

func (reply *chatReply) read(resp *http.Response) error {
	if resp.StatusCode == http.StatusNoContent {
		return errNothingRuns
	} else if resp.StatusCode != http.StatusOK {
		body, _ := io.ReadAll(resp.Body)
		return fmt.Errorf("%d %s", resp.StatusCode, gjson.GetBytes(body, "error.code"))
	}

	var data, id string
	for lines := bufio.NewScanner(resp.Body); lines.Scan(); {
		switch name, value, _ := strings.Cut(lines.Text(), ": "); {
		case name == "data":
			data = value
		case name == "id":
			id = value
		case name != "":
		case data == "[DONE]":
			return nil
		case gjson.Get(data, "error").Exists():
			return fmt.Errorf("event %s", gjson.Get(data, "error.code"))
		case gjson.Get(data, "choices.0.delta").Exists():
			if reply.words, reply.lastID = append(reply.words, gjson.Get(data, "choices.0.delta.content").Str), id; len(reply.words) == 1 {
				close(reply.started)
			}
		}
	}
	return errors.New("aborted")
}

// wait returns the words, followed by the error if there is one.
func (reply *chatReply) wait() string {
	if <-reply.done; reply.err != nil {
		return strings.Join(append(reply.words, reply.err.Error()), " ")
	}
	return strings.Join(reply.words, " ")
}

// begun waits for the first word, and reports whether it came.
func (reply *chatReply) begun() bool {
	select {
	case <-reply.started:
		return true
	case <-reply.done:
		return len(reply.words) > 0
	}
}

// stop sends a Stop, which is unnamed if key is empty, and returns its result.
func (s *chatService) stop(pod int, user, key string) bool {
	target := s.pods[pod].URL + "/stop"
	if key != "" {
		target += "?message=" + url.QueryEscape(key)
	}
	answer := sitetest.Post(s.pods[pod].Client(), target, sitetest.Set("X-User", user))
	if assert.NoError(s.t, answer.Err) {
		assert.Equal(s.t, http.StatusOK, answer.StatusCode, answer.Text)
	}
	return gjson.Get(answer.Text, "stopped").Bool()
}

func writeWord(w http.ResponseWriter, word string) {
	w.Header().Set("Content-Type", "text/event-stream")
	fmt.Fprintf(w, "data: {\"object\":\"chat.completion.chunk\",\"choices\":[{\"index\":0,\"delta\":{\"content\":%q}}]}\n\n", word)
	_ = http.NewResponseController(w).Flush()
}

func writeDone(w http.ResponseWriter) {
	_, _ = io.WriteString(w, `data: {"choices":[{"index":0,"finish_reason":"stop"}]}`+"\n\ndata: [DONE]\n\n")
	_ = http.NewResponseController(w).Flush()
}

// A scriptedModel answers with the ID of the message. It then waits for finish before it sends
// [DONE], and for saved before it returns.
type scriptedModel struct {
	finish, saved chan struct{}
	runs          chan string
}

func newScriptedModel() *scriptedModel {
	return &scriptedModel{make(chan struct{}), make(chan struct{}), make(chan string, 16)}
}

func (m *scriptedModel) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	m.runs <- r.Header.Get("X-Message")
	writeWord(w, r.Header.Get("X-Message"))
	select {
	case <-m.finish:
		writeDone(w)
	case <-r.Context().Done():
		return
	case <-time.After(testkit.LongTimeout):
		return
	}

	select {
	case <-m.saved:
	case <-time.After(testkit.LongTimeout):
	}
}

// complete lets all handlers run to their end.
func (m *scriptedModel) complete() {
	close(m.finish)
	close(m.saved)
}

func withInterrupt(lock.Locker) []middleware.Option {
	return []middleware.Option{middleware.WithInterrupt(testkit.LongTimeout)}
}
