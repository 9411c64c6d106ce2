package join_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/middleware/join"
)

const (
	kept  = 64 << 10
	piece = 16 << 10
)

// text returns piece n of a long response.
func text(n int) string { return strings.Repeat(fmt.Sprintf("%15d\n", n), piece/16) }

func TestSlowClientIsAbortedWithoutAffectingOthers(t *testing.T) {
	t.Parallel()

	eachProtocol(t, func(t *testing.T, p setup) {
		for _, slow := range []string{"follower", "leader"} {
			t.Run(slow, func(t *testing.T) {
				p := p
				p.start, p.sharer = smallBuffers, append(p.sharer, join.WithKept(kept))
				s := serve(t, p)

				var leader *visitor
				if slow == "leader" {
					leader = s.sendBy(s.slowClient(), s.get("leader"))
				} else {
					leader = s.send(s.get("leader"))
				}
				c := s.next()
				followers := s.join(2)

				laggard, fast := leader, followers
				if slow == "follower" {
					laggard, fast = s.sendBy(s.slowClient(), s.get("follower")), append(followers, leader)
					s.awaitViewers(4)
				}

				c.write(text(0))
				laggard.reads(text(0)[:1])
				for _, v := range fast {
					v.reads(text(0))
				}

				const pieces = 512 // 8 MiB
				for n := 1; n < pieces; n++ {
					c.write(text(n))
					for _, v := range fast {
						v.reads(text(n))
					}
				}
				s.awaitViewers(len(fast)) // the slow client is no longer a viewer
				require.NoError(t, c.r.Context().Err())

				c.end()
				for _, v := range fast {
					assert.Empty(t, v.whole())
				}

				got, err := laggard.rest()
				assert.Error(t, err, "a clean end after %d bytes", len(got))
				assert.Less(t, len(got), pieces*piece-1)
				s.requireServes()
			})
		}
	})
}

// A stalledWriter blocks each flush until resumed is closed, like a connection with full buffers.
type stalledWriter struct {
	http.ResponseWriter
	resumed <-chan struct{}
}

func (w stalledWriter) Flush() {
	<-w.resumed
	w.ResponseWriter.(http.Flusher).Flush()
}

func TestLeaderThatStallsOnSmallEventsDoesNotBlockALaterFollower(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		stall, resume := context.WithCancel(t.Context())
		defer resume()
		s := serve(t, setup{outer: func(next http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.UserAgent() == "leader" {
					w = stalledWriter{w, stall.Done()}
				}
				next.ServeHTTP(w, r)
			})
		}})

		leader, c := s.lead(s.get("leader"))
		c.write("one ")
		follower := s.join(1)[0]
		c.write("two")
		follower.reads("one two")

		resume()
		c.end()
		assert.Empty(t, follower.whole())
		assert.Equal(t, "one two", leader.whole())
	})
}

// The client's speed and the size of the writes do not matter.
func TestSingleSlowClientAppliesBackpressure(t *testing.T) {
	t.Parallel()

	eachProtocol(t, func(t *testing.T, p setup) {
		for _, tt := range []struct{ kept, write int }{{kept, piece}, {kept, 16 * piece}, {join.DefaultKept, piece}, {join.DefaultKept, 80 * piece}} {
			t.Run(fmt.Sprintf("%d kept, %d per write", tt.kept, tt.write), func(t *testing.T) {
				p := p
				p.start, p.sharer = smallBuffers, append(p.sharer, join.WithKept(int64(tt.kept)))
				s := serve(t, p)
				v := s.sendBy(s.slowClient(), s.get("leader"))
				c := s.next()

				const pieces = 480
				each := tt.write / piece
				done := c.begin(func(w http.ResponseWriter, _ *http.Request) {
					for n := 0; n < pieces; n += each {
						var b strings.Builder
						for i := range each {
							b.WriteString(text(n + i))
						}
						if _, err := io.WriteString(w, b.String()); !assert.NoError(t, err) {
							return
						}
					}
					w.(http.Flusher).Flush()
				})

				for n := range pieces {
					if n == 10 {
						select {
						case <-done:
							require.Fail(t, "the handler does not wait for its client")
						default:
						}
					}
					v.reads(text(n))
				}

				s.await(done, "the handler")
				c.end()
				assert.Empty(t, v.whole())
			})
		}
	})
}

func TestSlowerClientSetsThePaceAfterTheFastestLeaves(t *testing.T) {
	t.Parallel()

	eachProtocol(t, func(t *testing.T, p setup) {
		p.start, p.sharer = smallBuffers, append(p.sharer, join.WithKept(2<<20))
		s := serve(t, p)
		fast, c := s.lead(s.get("leader"))
		slow := s.sendBy(s.slowClient(), s.get("follower"))
		s.awaitViewers(2)

		const pieces = 512
		for n := range 32 {
			c.write(text(n))
			fast.reads(text(n))
		}

		done := c.begin(func(w http.ResponseWriter, _ *http.Request) {
			for n := 32; n < pieces; n++ {
				_, err := io.WriteString(w, text(n))
				assert.NoError(t, err)
			}
			w.(http.Flusher).Flush()
		})

		fast.disconnect()
		for n := range pieces {
			slow.reads(text(n))
		}

		s.await(done, "the handler")
		c.end()
		assert.Empty(t, slow.whole())
	})
}

func TestAbortedLeaderDoesNotKeepTheHandlerRunning(t *testing.T) {
	t.Parallel()

	eachProtocol(t, func(t *testing.T, p setup) {
		p.start, p.sharer = smallBuffers, append(p.sharer, join.WithKept(kept))
		s := serve(t, p)
		leader := s.sendBy(s.slowClient(), s.get("leader"))
		c := s.next()
		follower := s.join(1)[0]

		for n := range 512 {
			c.write(text(n))
			follower.reads(text(n))
		}

		follower.disconnect()
		s.await(c.r.Context().Done(), "the end of the handler's context")
		assert.ErrorIs(t, context.Cause(c.r.Context()), context.Canceled)
		c.end()
		leader.assertAborted()
		s.requireServes()
	})
}

// A request that arrives after the start of the response was discarded is not a client of that response.
func TestLateRequestDoesNotKeepTheHandlerRunning(t *testing.T) {
	s := serve(t, setup{sharer: []join.Option{join.WithKept(kept)}})
	leader, c := s.lead(s.get("leader"))

	for n := range 4 * kept / piece {
		c.write(text(n))
		leader.reads(text(n))
	}

	late := s.send(s.get("late"))
	s.awaitWaiters(1)

	leader.disconnect()
	s.await(c.r.Context().Done(), "the end of the handler's context")
	c.end()

	own := s.next()
	own.write("own")
	own.end()
	assert.Equal(t, "own", late.whole())
}

// The clients read at about the same speed, and only a small part of the response is kept.
func TestEquallyFastClientsGetAllOfALongResponse(t *testing.T) {
	const size, clients = 32 << 20, 8
	var ready, wg sync.WaitGroup
	ready.Add(clients)
	p := make([]byte, 32<<10)
	do := loopback(t, joinGuard()(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		for i := range size / len(p) {
			_, err := w.Write(p)
			assert.NoError(t, err)
			if i == 0 {
				assert.NoError(t, http.NewResponseController(w).Flush())
				ready.Wait()
			}
		}
	})))

	for range clients {
		wg.Go(func() {
			got := 0
			do(func(n int) {
				if got == 0 {
					ready.Done()
				}
				got += n
			})
			assert.Equal(t, size, got)
		})
	}
	wg.Wait()
}

func TestWriteDeadlineAppliesToFollowers(t *testing.T) {
	const writeTimeout = 2 * time.Second

	for _, tt := range []struct {
		name     string
		deadline time.Time // set before the followers arrive
		shorten  bool      // whether the handler sets a short deadline later
	}{
		{"removed", time.Time{}, false},
		{"extended", time.Now().Add(time.Hour), false},
		{"shortened", time.Time{}, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			eachProtocol(t, func(t *testing.T, p setup) {
				bubble.Test(t, func(t *testing.T) {
					if !tt.shorten {
						p.start = func(s *httptest.Server) { s.Config.WriteTimeout = writeTimeout }
					}

					all, _ := servePodsInBubble(t, p, 2)
					leader, c := all[0].lead(all[0].get("leader"))
					c.setWriteDeadline(tt.deadline)
					clients := []*visitor{leader, all[0].join(1)[0], all[1].join(1)[0]}

					c.write("first")
					for _, v := range clients {
						v.reads("first")
					}

					if tt.shorten {
						c.setWriteDeadline(time.Now().Add(writeTimeout / 2))
					}
					time.Sleep(2 * writeTimeout)
					c.end()
					for i, v := range clients {
						_, err := v.rest()
						assert.Equal(t, tt.shorten, err != nil, "client %d: %v", i, err)
					}
				})
			})
		})
	}
}

func (c *call) setWriteDeadline(deadline time.Time) {
	c.do(func(w http.ResponseWriter, _ *http.Request) {
		assert.NoError(c.s.t, http.NewResponseController(w).SetWriteDeadline(deadline))
	})
}
