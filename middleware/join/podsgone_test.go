package join_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
)

// ttl is that of pods which die.
const ttl = time.Second

// A handler is stopped once nobody waits for it any more, in whatever process.
func TestPodsLeave(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	all := servePods(t, setup{}, server.Addr(), server.Addr())
	leader, follower, c := all.share(server)
	c.write("a")
	follower.reads("a")
	leader.hangUp()
	all[0].watched(1)
	c.write("b")
	follower.reads("b")
	follower.hangUp()
	c.do(func(_ http.ResponseWriter, r *http.Request) {
		all[0].await(r.Context().Done(), "the end of the handler's context")
	})
	c.end()
	all[0].watched(0)
	all[1].works()
}

// A process that follows and dies without a word is not waited for.
func TestPodsThatFollowDie(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	line := redistest.NewProxy(t, server.Addr())
	all := servePods(t, setup{timeout: ttl, guard: []middleware.Option{middleware.WithTTL(ttl)}}, server.Addr(), line.Addr())
	leader, follower, c := all.share(server)
	line.BlackHole(true)
	leader.hangUp()
	start := time.Now()
	c.do(func(_ http.ResponseWriter, r *http.Request) {
		all[0].await(r.Context().Done(), "the end of the handler's context")
	})
	assert.Less(t, time.Since(start), 2*ttl)
	c.end()
	follower.hangUp()
}

// The leader's process is gone: whoever has got something sees that it is broken off, the
// others are answered by one other handler.
func TestPodOfTheLeaderDies(t *testing.T) {
	t.Parallel()
	for _, begun := range []bool{false, true} {
		t.Run(fmt.Sprintf("begun=%v", begun), func(t *testing.T) {
			server := redistest.Start(t)
			line := redistest.NewProxy(t, server.Addr())
			p := setup{timeout: ttl, guard: []middleware.Option{middleware.WithTTL(ttl), middleware.WithWait(ttl / 2)}}
			all := servePods(t, p, line.Addr(), server.Addr(), server.Addr())
			_, c := all[0].lead(all[0].get("leader"))
			followers := append(all[1].join(3), all[2].join(3)...)
			shown(t, server, 2)
			if begun {
				c.do(func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("Content-Type", "text/event-stream") })
				c.write("data: 1\n\n")
				for _, v := range followers {
					v.reads("data: 1\n\n")
				}
			}
			line.BlackHole(true)
			start := time.Now()
			if !begun {
				at, again := all[1:].next()
				assert.Less(t, time.Since(start), ttl+time.Second)
				at.watched(4) // with those of the other
				again.write("again")
				again.end()
				for _, v := range followers {
					assert.Equal(t, "again", v.whole())
					assert.Contains(t, []string{"queued", "joined"}, v.role())
				}
				require.NotSame(t, all[0], at)
				return
			}
			for _, v := range followers {
				text, err := v.rest()
				assert.Error(t, err)
				assert.Less(t, time.Since(start), ttl+time.Second)
				assert.True(t, strings.HasPrefix(text, "event: error\ndata: {"), text)
				assert.True(t, strings.HasSuffix(text, "}\n\n"), text)
			}
		})
	}
}
