package join_test

import (
	"context"
	"net/http"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/middleware"
)

// sendTimed sends the default request. The returned function waits for the response header and
// returns the latency.
func (s *site) sendTimed() (*visitor, func() time.Duration) {
	start := time.Now()
	v := s.send(s.get(""))
	took := make(chan time.Duration, 1)
	go func() {
		<-v.done
		took <- time.Since(start)
	}()
	return v, func() time.Duration { return <-took }
}

// A request that arrives later is also rejected later.
func TestEachRequestIsRejectedAfterItsOwnWait(t *testing.T) {
	const wait = 300 * time.Millisecond
	eachProtocol(t, func(t *testing.T, p setup) {
		bubble.Test(t, func(t *testing.T) {
			p.guard = append(p.guard, middleware.WithWait(wait))
			s := serve(t, p)
			release := s.hold()
			defer release()

			var all []*visitor
			var took []func() time.Duration
			for range 3 {
				v, d := s.sendTimed()
				all, took = append(all, v), append(took, d)
				time.Sleep(wait / 4)
			}

			for i, v := range all {
				assert.Equal(t, wait, took[i]())
				assert.Equal(t, http.StatusTooManyRequests, v.head().StatusCode)
				seconds, err := strconv.Atoi(v.head().Header.Get("Retry-After"))
				assert.NoError(t, err)
				assert.GreaterOrEqual(t, seconds, 1)
				assert.Empty(t, v.role())
			}
			s.awaitViewers(0)
		})
	})
}

func TestFollowerBecomesLeaderWhenTheLeadersWaitEnds(t *testing.T) {
	const wait = time.Second
	eachProtocol(t, func(t *testing.T, p setup) {
		bubble.Test(t, func(t *testing.T) {
			p.guard = append(p.guard, middleware.WithWait(wait))
			s := serve(t, p)
			release := s.hold()

			leader := s.send(s.get("leader"))
			s.awaitWaiters(1)
			time.Sleep(wait * 3 / 4)
			follower := s.join(1)[0]
			assert.Equal(t, http.StatusTooManyRequests, leader.head().StatusCode)

			release()
			c := s.next()
			c.write("after all")
			c.end()
			assert.Equal(t, "after all", follower.whole())
			assert.NotEqual(t, "joined", follower.role())
		})
	})
}

func TestHandlerStoppedByTheGuardFailsAllClients(t *testing.T) {
	t.Parallel()

	interrupt := func(s *site) {
		held, err := s.guard.Interrupt(s.t.Context(), "u")
		require.NoError(s.t, err)
		require.True(s.t, held)
	}

	tests := []struct {
		name    string
		maxHold time.Duration
		stop    func(*site)
		status  int
	}{
		{"MaxHold", 500 * time.Millisecond, func(*site) {}, http.StatusGatewayTimeout},
		{"Interrupt", time.Minute, interrupt, http.StatusConflict},
	}

	eachProtocol(t, func(t *testing.T, p setup) {
		for _, tt := range tests {
			for _, begun := range []bool{false, true} {
				t.Run(tt.name+" begun="+strconv.FormatBool(begun), func(t *testing.T) {
					p := p
					p.guard = append(p.guard, middleware.WithMaxHold(tt.maxHold))
					s := serve(t, p)
					leader, c := s.lead(s.get("leader"))
					all := append(s.join(3), leader)
					if begun {
						c.write("half")
						for _, v := range all {
							v.reads("half")
						}
					}

					tt.stop(s)
					c.do(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() })
					c.end()
					for _, v := range all {
						if begun {
							v.assertAborted()
							continue
						}
						assert.Equal(t, tt.status, v.head().StatusCode)
						assert.NotEqual(t, "joined", v.role())
						v.whole()
					}

					s.requireServes()
				})
			}
		}
	})
}

// deadline is a context that expires when the test closes passed.
type deadline struct {
	context.Context
	passed chan struct{}
}

func (d deadline) Done() <-chan struct{} { return d.passed }

func (d deadline) Err() error {
	select {
	case <-d.passed:
		return context.DeadlineExceeded
	default:
		return nil
	}
}

// A deadline that outer middleware sets for the leader stops the handler, and no request joins
// afterwards. The leader still receives what the handler writes, as it would without join.
// Followers are aborted, because they could mistake a partial response for a complete one.
func TestLeaderDeadlineAbortsFollowers(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		for _, begun := range []bool{false, true} {
			passed := make(chan struct{})
			p.outer = func(next http.Handler) http.Handler {
				return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					if r.UserAgent() == "leader" {
						r = r.WithContext(deadline{r.Context(), passed})
					}
					next.ServeHTTP(w, r)
				})
			}

			s := serve(t, p)
			leader, c := s.lead(s.get("leader"))
			followers := s.join(2)

			rest := "one,two"
			if begun {
				c.write("one,")
				leader.reads("one,")
				rest = "two"
			} else {
				c.do(func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte("one,")) })
			}

			close(passed)
			s.await(c.r.Context().Done(), "the end of the handler's context")
			require.Equal(t, context.DeadlineExceeded, context.Cause(c.r.Context()))
			s.awaitViewers(0)

			c.write("two")
			c.end()
			assert.Equal(t, rest, leader.whole())
			for _, f := range followers {
				f.assertAborted()
			}

			s.requireServes()
		}
	})
}

// If a deadline stops the handler before its first write, the middleware that set the deadline
// writes the response. That response is not shared.
func TestFollowerRunsTheHandlerAfterAnEarlyLeaderDeadline(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		p.outer = func(next http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.UserAgent() != "leader" {
					next.ServeHTTP(w, r)
					return
				}

				ctx, cancel := context.WithTimeout(r.Context(), 300*time.Millisecond)
				defer cancel()
				next.ServeHTTP(w, r.WithContext(ctx))
				if ctx.Err() == context.DeadlineExceeded {
					w.WriteHeader(http.StatusGatewayTimeout)
				}
			})
		}

		s := serve(t, p)
		leader, c := s.lead(s.get("leader"))
		follower := s.join(1)[0]

		c.do(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() })
		assert.Equal(t, context.DeadlineExceeded, context.Cause(c.r.Context()))
		c.end()
		assert.Equal(t, http.StatusGatewayTimeout, leader.head().StatusCode)

		c = s.next()
		c.write("its own")
		c.end()
		assert.Equal(t, "its own", follower.whole())
	})
}

func TestNewRequestDoesNotJoinAnInterruptedHandler(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		s := serve(t, p)
		leader, old := s.lead(s.get("leader"))

		held, err := s.guard.Interrupt(t.Context(), "u")
		require.NoError(t, err)
		require.True(t, held)
		s.await(old.r.Context().Done(), "the interruption")
		s.awaitViewers(0)

		fresh := s.send(s.get("anew"))
		s.awaitWaiters(1)
		old.end()
		assert.Equal(t, http.StatusConflict, leader.head().StatusCode)

		c := s.next()
		c.write("anew")
		c.end()
		assert.Equal(t, "anew", fresh.whole())
		assert.Equal(t, "queued", fresh.role())
	})
}

// recovery records panics, and responds with 500 if the response has not started.
type recovery struct {
	begun   bool         // whether the response starts before the panic
	running atomic.Int32 // number of requests that have not left the middleware

	mu     sync.Mutex
	caught map[string]any // by User-Agent
}

func (c *recovery) around(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c.running.Add(1)
		defer c.running.Add(-1)

		defer func() {
			p := recover()
			if p == nil {
				return
			}

			c.mu.Lock()
			defer c.mu.Unlock()
			c.caught[r.UserAgent()] = p
			if c.begun || p == http.ErrAbortHandler {
				panic(http.ErrAbortHandler) // otherwise the partial response would look complete
			}
			w.WriteHeader(http.StatusInternalServerError)
		}()

		next.ServeHTTP(w, r)
	})
}

func TestHandlerPanicFailsFollowers(t *testing.T) {
	boom := func() { panic("boom") }
	abort := func() { panic(http.ErrAbortHandler) }

	tests := []struct {
		name   string
		head   bool // whether the header is written before the handler ends
		end    func()
		caught map[string]any
	}{
		{"before the header", false, boom, map[string]any{"leader": "boom"}},
		{"abort before the header", false, abort, map[string]any{"leader": http.ErrAbortHandler}},
		{"Goexit before the header", false, runtime.Goexit, map[string]any{}},
		{"after the header", true, boom, map[string]any{"leader": "boom", "follower": http.ErrAbortHandler}},
		{"abort after the header", true, abort, map[string]any{"leader": http.ErrAbortHandler, "follower": http.ErrAbortHandler}},
		{"Goexit after the header", true, runtime.Goexit, map[string]any{"follower": http.ErrAbortHandler}},
	}

	eachProtocol(t, func(t *testing.T, p setup) {
		for _, tt := range tests {
			t.Run(tt.name, func(t *testing.T) {
				p, recovery := p, &recovery{begun: tt.head, caught: make(map[string]any)}
				p.outer = recovery.around
				s := serve(t, p)

				leader, c := s.lead(s.get("leader"))
				followers := s.join(3)
				if tt.head {
					c.write("half")
					leader.reads("half")
				}

				c.begin(func(http.ResponseWriter, *http.Request) { tt.end() })
				for _, v := range followers {
					if tt.head {
						v.reads("half")
						v.assertAborted()
						continue
					}
					assert.Equal(t, http.StatusInternalServerError, v.head().StatusCode)
					assert.NotContains(t, v.whole(), "boom")
				}

				s.await(c.ended, "the end of the handler")
				switch {
				case !tt.head && tt.caught["leader"] == "boom":
					assert.Equal(t, http.StatusInternalServerError, leader.head().StatusCode)
				case !tt.head && tt.caught["leader"] == http.ErrAbortHandler && !p.http2:
					leader.assertFailed()
				default:
					leader.assertAborted()
				}

				s.awaitViewers(0)
				s.requireServes()

				// The guard aborts a response before the panic reaches the outer middleware.
				require.Eventually(t, func() bool { return recovery.running.Load() == 0 }, patience, time.Millisecond)
				recovery.mu.Lock()
				defer recovery.mu.Unlock()
				assert.Equal(t, tt.caught, recovery.caught)
			})
		}
	})
}

// swallow recovers from every panic without aborting the response, like gin's Recovery.
func swallow(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer func() { _ = recover() }()
		next.ServeHTTP(w, r)
	})
}

func TestRecoveredPanicStillAbortsTheResponse(t *testing.T) {
	for _, cookie := range []bool{false, true} {
		t.Run(map[bool]string{false: "shared", true: "not shared"}[cookie], func(t *testing.T) {
			eachProtocol(t, func(t *testing.T, p setup) {
				p.outer = swallow
				s := serve(t, p)
				leader, c := s.lead(s.get("leader"))
				if cookie {
					c.do(func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("Set-Cookie", "a=b") })
				}

				c.write("half")
				leader.reads("half")

				c.begin(func(http.ResponseWriter, *http.Request) { panic("boom") })
				leader.assertAborted()
			})
		})
	}
}
