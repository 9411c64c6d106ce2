package join_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

func TestLeaderLeavesWhileItWaitsForTheKey(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		s := serve(t, p)
		release := s.hold()
		leader := s.send(s.get("leader"))
		s.awaitWaiters(1)
		followers := s.join(2)

		leader.disconnect()
		s.awaitViewers(2)

		release()
		c := s.next()
		c.write("all of it")
		c.end()
		assert.Equal(t, []string{"all of it", "all of it"}, readAll(followers))

		s.awaitViewers(0)
		s.requireServes()
	})
}

func TestLeaderLeavesBeforeTheHeader(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		s := serve(t, p)
		leader, c := s.lead(s.get("leader"))
		followers := s.join(2)

		leader.disconnect()
		s.awaitViewers(2)
		require.NoError(t, c.r.Context().Err())

		late := s.join(1)
		c.write("all of it")
		c.end()
		assert.Equal(t, []string{"all of it", "all of it", "all of it"}, readAll(append(followers, late...)))
		assert.Equal(t, "joined", late[0].role())
	})
}

// Each follower receives every byte exactly once.
func TestLeaderLeavesInMidStream(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		s := serve(t, p)
		leader, c := s.lead(s.get("leader"))
		followers := s.join(2)

		c.write("one,")
		leader.reads("one,")
		followers[0].reads("one,")

		leader.disconnect()
		s.awaitViewers(2)
		require.NoError(t, c.r.Context().Err())

		late := s.join(1)
		late[0].reads("one,")
		c.write("two,")
		c.do(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "three") })
		c.end()
		assert.Equal(t, []string{"two,three", "one,two,three", "two,three"}, readAll(append(followers, late...)))
		s.requireServes()
	})
}

func TestFollowerLeavesWithoutAffectingOthers(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		s := serve(t, p)
		leader, c := s.lead(s.get("leader"))
		followers := s.join(3)

		followers[0].disconnect()
		s.awaitViewers(3)

		c.write("one,")
		followers[1].reads("one,")
		followers[1].disconnect()
		s.awaitViewers(2)
		require.NoError(t, c.r.Context().Err())

		c.write("two")
		c.end()
		assert.Equal(t, []string{"one,two", "one,two"}, readAll([]*visitor{leader, followers[2]}))
	})
}

// A request that arrives after the cancellation does not join. It waits until the cancelled handler
// has returned.
func TestHandlerIsCancelledWhenTheLastClientLeaves(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		for _, streams := range []bool{false, true} {
			s := serve(t, p)
			leader, old := s.lead(s.get("leader"))
			followers := s.join(2)
			if streams {
				old.write("old")
				leader.reads("old")
			}

			for _, v := range append(followers, leader) {
				require.NoError(t, old.r.Context().Err())
				v.disconnect()
			}
			s.await(old.r.Context().Done(), "the end of the handler's context")
			require.ErrorIs(t, context.Cause(old.r.Context()), context.Canceled)

			fresh := s.send(s.get("anew"))
			s.awaitWaiters(1)
			joined := s.join(1)[0]

			old.do(func(w http.ResponseWriter, _ *http.Request) {
				assert.Eventually(t, func() bool { // writes fail after the server detects the disconnect
					_, err := io.WriteString(w, "more")
					return err != nil || http.NewResponseController(w).Flush() != nil
				}, patience, time.Millisecond)
			})

			old.end()
			c := s.next()
			require.NoError(t, c.r.Context().Err())
			c.write("new")
			c.end()
			assert.Equal(t, []string{"new", "new"}, readAll([]*visitor{fresh, joined}))
			assert.Equal(t, []string{"queued", "joined"}, []string{fresh.role(), joined.role()})
		}
	})
}

func TestWaitEndsWhenAllClientsLeave(t *testing.T) {
	s := serve(t, setup{})
	release := s.hold()
	leader := s.send(s.get("leader"))
	s.awaitWaiters(1)
	followers := s.join(2)

	for _, v := range append(followers, leader) {
		v.disconnect()
	}
	s.awaitWaiters(0)
	s.awaitViewers(0)

	release()
	s.requireServes()
}

func TestHandlerKeepsContextValuesAfterTheLeaderLeaves(t *testing.T) {
	s := serve(t, setup{outer: signIn})
	leader, c := s.lead(s.get("ann"))
	follower := s.join(1)[0]
	leader.disconnect()
	s.awaitViewers(1)
	assert.Equal(t, "ann", c.r.Context().Value(userKey{}))
	c.end()
	assert.Empty(t, follower.whole())
	<-leader.done
	assert.True(t, errors.Is(leader.err, context.Canceled))
}

// A client that closes only its sending side can still read.
func TestHalfClosedClientGetsTheWholeResponse(t *testing.T) {
	s := serve(t, setup{})
	conn, err := net.Dial("tcp", s.Listener.Addr().String())
	require.NoError(t, err)
	defer conn.Close()
	require.NoError(t, conn.SetDeadline(time.Now().Add(3*patience)))

	r := s.get("half-closed")
	r.Close = true
	require.NoError(t, r.Write(conn))
	c := s.next()
	c.write("one,")

	require.NoError(t, conn.(*net.TCPConn).CloseWrite())
	s.await(c.r.Context().Done(), "the end of the handler's context")
	c.write("two")
	c.end()

	resp := sitetest.Read(http.ReadResponse(bufio.NewReader(conn), r))
	require.NoError(t, resp.Err)
	require.Equal(t, "one,two", resp.Text)
}

// failingWriter accepts the header and fails every Write.
type failingWriter struct{ http.ResponseWriter }

func (failingWriter) Write([]byte) (int, error) { return 0, errors.New("the disk is full") }

func TestFailedWriteCountsAsDisconnect(t *testing.T) {
	s := serve(t, setup{outer: func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { next.ServeHTTP(failingWriter{w}, r) })
	}})
	leader, c := s.lead(s.get("leader"))
	c.write(strings.Repeat("x", 4<<10)) // a short response would be buffered until the handler returns
	s.await(c.r.Context().Done(), "the end of the handler's context")
	c.end()
	leader.assertFailed()
}

type userKey struct{}

// signIn stores the user in the request's context. User-Agent represents the credential.
func signIn(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		next.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), userKey{}, r.UserAgent())))
	})
}

// Clients disconnect at random times. No client receives the response for another prompt or user,
// and the handlers of one user never run concurrently.
func TestRandomDisconnectsNeverMixResponses(t *testing.T) {
	const users, prompts, tokens = 3, 4, 10
	var running [users]atomic.Int32
	var runs atomic.Int32

	handler := func(w http.ResponseWriter, r *http.Request) {
		var user int
		_, _ = fmt.Sscan(r.Header.Get("X-User"), &user)
		assert.EqualValues(t, 1, running[user].Add(1), "concurrent handlers of one user")
		defer running[user].Add(-1)

		prompt, _ := io.ReadAll(r.Body)
		run := runs.Add(1)
		for i := range tokens {
			_, _ = fmt.Fprintf(w, "%d %s %d %d\n", user, prompt, run, i)
			if run%3 > 0 {
				_ = http.NewResponseController(w).Flush()
			}
			select {
			case <-time.After(time.Duration(run%4) * time.Millisecond):
			case <-r.Context().Done():
				return
			}
		}
	}

	s := serve(t, setup{handler: handler})
	other := startServer(t, setup{http2: true}, httplock.Wrap(s.guard)(http.HandlerFunc(handler)))

	var all sync.WaitGroup
	var whole, joined atomic.Int32
	end := time.Now().Add(testkit.Size(3*time.Second, 30*time.Second))
	for i := range 24 {
		all.Go(func() {
			random := rand.New(rand.NewPCG(uint64(i), 1))
			for time.Now().Before(end) && !t.Failed() {
				ctx, disconnect := context.WithCancel(t.Context())
				user, prompt := random.IntN(users), fmt.Sprint("prompt", random.IntN(prompts))
				server := s.Server
				if random.IntN(2) == 0 {
					server = other
				}
				r, _ := http.NewRequestWithContext(ctx, http.MethodPost, server.URL, strings.NewReader(prompt))
				r.Header.Set("X-User", fmt.Sprint(user))

				leaves := random.IntN(3) == 0
				if leaves {
					time.AfterFunc(time.Duration(random.IntN(20_000))*time.Microsecond, disconnect)
				}

				resp, err := server.Client().Do(r)
				if err == nil {
					var body []byte
					body, err = io.ReadAll(resp.Body)
					_ = resp.Body.Close()
					checkResponse(t, string(body), fmt.Sprintf("%d %s ", user, prompt), tokens, err == nil)
				}
				if !leaves {
					assert.NoError(t, err)
				}

				if err == nil {
					whole.Add(1)
					if resp.Header.Get("X-Reqlock") == "joined" {
						joined.Add(1)
					}
				}
				disconnect()
			}
		})
	}

	all.Wait()
	s.awaitViewers(0)
	t.Logf("%d complete responses, %d of them joined, by %d runs", whole.Load(), joined.Load(), runs.Load())
	require.NotZero(t, joined.Load())
}

// checkResponse checks that body has the tokens of one run, in order. If whole is true, body must
// have all tokens.
func checkResponse(t *testing.T, body, prefix string, tokens int, whole bool) {
	lines := strings.SplitAfter(body, "\n")
	lines = lines[:len(lines)-1]
	if whole {
		assert.Len(t, lines, tokens)
	}

	var run string
	for i, line := range lines {
		rest, ok := strings.CutPrefix(line, prefix)
		if !assert.True(t, ok, "%q in the response for %q", line, prefix) {
			return
		}

		number, _, _ := strings.Cut(rest, " ")
		if run == "" {
			run = number
		}
		assert.Equal(t, fmt.Sprintf("%s %d\n", run, i), rest)
	}
}
