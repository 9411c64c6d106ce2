package join_test

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
)

func TestPrivateResponsesAreNotShared(t *testing.T) {
	tests := []struct {
		name, header, value string
		outer               bool // set by a middleware around the guard
		private             bool // WithPrivate
		shared              bool
	}{
		{"cookie", "Set-Cookie", "id=1", false, false, false},
		{"cookie WithPrivate", "Set-Cookie", "id=1", false, true, false},
		{"cookie from outer middleware", "Set-Cookie", "id=1", true, false, true},
		{"private", "Cache-Control", "private", false, false, false},
		{"private among others", "Cache-Control", "max-age=5, Private=\"X-A\"", false, false, false},
		{"private from outer middleware", "Cache-Control", "private", true, false, false},
		{"private WithPrivate", "Cache-Control", "private", false, true, true},
		{"no-store", "Cache-Control", "no-store", false, false, false},
		{"no-store WithPrivate", "Cache-Control", "no-store", false, true, true},
		{"no-cache", "Cache-Control", "no-cache", false, false, true},
		{"public", "Cache-Control", "public, max-age=1", false, false, true},
		{"vary star", "Vary", "*", false, false, false},
		{"vary star among others", "Vary", "Accept, *", false, false, false},
		{"vary star WithPrivate", "Vary", "*", false, true, false},
		{"vary by an ignored header", "Vary", "Accept, user-agent", false, false, false},
		{"vary", "Vary", "Accept", false, false, true},
		{"name not canonical", "set-cookie", "id=1", false, false, false},
	}

	eachProtocol(t, func(t *testing.T, p setup) {
		for _, tt := range tests {
			t.Run(tt.name, func(t *testing.T) {
				p := p
				if tt.private {
					p.sharer = append(p.sharer, join.WithPrivate())
				}
				if tt.outer {
					p.outer = func(next http.Handler) http.Handler {
						return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
							w.Header().Set(tt.header, tt.value)
							next.ServeHTTP(w, r)
						})
					}
				}

				s := serve(t, p)
				leader, c := s.lead(s.get("leader"))
				all := append(s.join(3), leader)

				runs := 1
				for {
					c.do(func(w http.ResponseWriter, _ *http.Request) {
						if !tt.outer {
							w.Header()[tt.header] = []string{tt.value}
						}
						w.Header().Set("X-Run", fmt.Sprint(runs))
						_, _ = fmt.Fprintf(w, "run %d", runs)
						_ = http.NewResponseController(w).Flush()
					})
					if !tt.shared {
						s.awaitWaiters(int32(len(all) - runs)) // the handlers run sequentially
					}
					c.end()
					if tt.shared || runs == len(all) {
						break
					}
					c, runs = s.next(), runs+1
				}

				seen := make(map[string]int)
				for _, v := range all {
					n := v.head().Header.Get("X-Run")
					assert.Equal(t, "run "+n, v.whole())
					assert.Equal(t, tt.value, v.head().Header.Get(tt.header))
					assert.Equal(t, tt.shared && v != leader, v.role() == "joined")
					seen[n]++
				}
				if tt.shared {
					assert.Equal(t, map[string]int{"1": 4}, seen)
				} else {
					assert.Equal(t, map[string]int{"1": 1, "2": 1, "3": 1, "4": 1}, seen)
				}
			})
		}
	})
}

// The header is checked even if the handler returns without a write.
func TestCookieWithoutABodyIsNotShared(t *testing.T) {
	s := serve(t, setup{})
	leader, c := s.lead(s.get("leader"))
	follower := s.join(1)[0]

	for i, v := range []*visitor{leader, follower} {
		if i > 0 {
			c = s.next()
		}
		cookie := fmt.Sprintf("id=%d", i)
		c.do(func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("Set-Cookie", cookie) })
		c.end()
		assert.Equal(t, []string{cookie}, v.head().Header["Set-Cookie"])
	}
}

func TestUnsharedResponseIsReported(t *testing.T) {
	t.Parallel()

	download := sitetest.Noise(1 << 20)
	for remedy, respond := range map[string]func(http.ResponseWriter){
		"join.WithPrivate": func(w http.ResponseWriter) { w.Header().Set("Cache-Control", "no-store") },
		"set cookies":      func(w http.ResponseWriter) { w.Header().Set("Set-Cookie", "a=b") },
		"join.WithKept":    func(w http.ResponseWriter) { _, _ = io.WriteString(w, download+download) },
	} {
		var events guardtest.Events
		s := serve(t, setup{guard: []middleware.Option{middleware.WithObserver(events.Observe)}})
		leader, c := s.lead(s.get("leader"))
		go func() { _, _ = leader.rest() }()

		c.do(func(w http.ResponseWriter, _ *http.Request) { respond(w) })
		c.write("first")

		duplicate := s.send(s.get("duplicate"))
		s.awaitWaiters(1)
		c.end()
		s.next().end()
		assert.Empty(t, duplicate.whole())
		assert.ErrorContains(t, guardtest.Await[lock.Degraded](t, &events).Err, remedy)
	}
}

// These requests have no Upgrade header, so they join before the handler hijacks the connection.
func TestHijackedResponseIsNotShared(t *testing.T) {
	raw := func(text string) func(http.ResponseWriter, *http.Request) {
		return func(w http.ResponseWriter, _ *http.Request) {
			conn, rw, err := http.NewResponseController(w).Hijack()
			if err != nil {
				panic(err)
			}
			_, _ = fmt.Fprintf(rw, "HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s", len(text), text)
			_ = rw.Flush()
			_ = conn.Close()
		}
	}

	s := serve(t, setup{})
	leader, c := s.lead(s.get("leader"))
	all := append([]*visitor{leader}, s.join(2)...)

	texts := make(map[string]bool)
	for i := range all {
		if i > 0 {
			c = s.next()
		}
		c.do(raw(fmt.Sprint("call ", i)))
		c.end()
	}

	for _, text := range readAll(all) {
		texts[text] = true
	}
	assert.Equal(t, map[string]bool{"call 0": true, "call 1": true, "call 2": true}, texts)
	s.awaitViewers(0)
	s.requireServes()
}

func TestHijackAfterTheHeaderAbortsFollowers(t *testing.T) {
	s := serve(t, setup{})
	leader, c := s.lead(s.get("leader"))
	follower := s.join(1)[0]
	c.write("half")
	follower.reads("half")

	c.do(func(w http.ResponseWriter, _ *http.Request) {
		conn, rw, err := w.(http.Hijacker).Hijack()
		if err != nil {
			panic(err)
		}
		_, _ = io.WriteString(rw, "4\r\nraw \r\n0\r\n\r\n")
		_ = rw.Flush()
		_ = conn.Close()
	})
	c.end()

	follower.assertAborted()
	assert.Equal(t, "halfraw ", leader.whole())
	s.requireServes()
}

func TestHijackedConnectionOutlivesTheHandler(t *testing.T) {
	s := serve(t, setup{})
	leader, c := s.lead(s.get("leader"))
	c.write("half")

	var conn net.Conn
	c.do(func(w http.ResponseWriter, _ *http.Request) {
		var err error
		conn, _, err = w.(http.Hijacker).Hijack()
		assert.NoError(t, err)
	})
	c.end()
	s.awaitViewers(0)
	s.requireServes() // shows that the guard has finished the first request and released the key

	_, err := io.WriteString(conn, "4\r\nraw \r\n0\r\n\r\n")
	require.NoError(t, err)
	require.NoError(t, conn.Close())
	assert.Equal(t, "halfraw ", leader.whole())
}
