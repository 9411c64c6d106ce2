//go:build soak

package agent_test

import (
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

func TestStopSurvivesASnapshot(t *testing.T) {
	needsRedisLog(t)
	s := newSite(t)
	testLostStops(s, func() { require.NoError(t, s.redis.Client().Save(t.Context()).Err()) }, s.redis.Restart)
}

// The pods keep their address, as with a managed Redis.
func TestStopSurvivesAFailover(t *testing.T) {
	needsRedisLog(t)
	s := newSite(t, "repl-diskless-sync-delay 0")
	master, replication, address := s.redis, redistest.NewProxy(t, s.redis.Addr()), redistest.NewProxy(t, s.redis.Addr())
	host, port, _ := net.SplitHostPort(replication.Addr())
	replica := redistest.Start(t, "replicaof "+host+" "+port)
	eventually(t, "the replica is connected", func() bool {
		return strings.Contains(replica.Client().Info(t.Context(), "replication").Val(), "master_link_status:up")
	})
	s.redisAddr = address.Addr()

	endReplication := func() {
		require.NoError(t, master.Client().Set(t.Context(), "mark", 1, 0).Err())
		eventually(t, "the replica has all writes", func() bool { return len(replica.Keys("mark")) == 1 })
		replication.BlackHole(true)
	}
	testLostStops(s, endReplication, func() {
		master.Kill()
		require.NoError(t, replica.Client().Do(t.Context(), "REPLICAOF", "NO", "ONE").Err())
		s.redis = replica
		address.MoveTo(replica.Addr())
	})
}

// testLostStops ends the work of some chats after mark, and then lets loseWrites return Redis to that mark.
// The pod that has stored those Stops lives, and another pod can take the chats.
func testLostStops(s *site, mark, loseWrites func()) {
	t := s.t
	a := s.startPod()
	var asking, queued, deleted []*chat
	for i := range 5 {
		asking = append(asking, s.chat(fmt.Sprint("asking", i)))
		queued = append(queued, s.chat(fmt.Sprint("queued", i)))
		deleted = append(deleted, s.chat(fmt.Sprint("deleted", i)))
	}
	waiting, unstopped := s.chat("waiting"), s.chat("unstopped")
	mail := waiting.do(a, waiting.message("a", "mail")).awaiting()
	var models []*hold
	for _, c := range slices.Concat(asking, deleted) {
		model := c.hold("model", 1)
		models = append(models, model)
		tab := c.start(a, c.message("a", "ticket"))
		model.await()
		tab.close()
	}

	// These chats have no lock, so any pod can start them immediately after the loss.
	b := s.startPod()
	loss := newHold(t)
	for _, c := range append(queued, unstopped) {
		c.react("model", 0, reaction{wait: loss.wait})
		c.add(a, c.message("a", "ticket"))
	}
	mark()

	for _, c := range slices.Concat(asking, queued, []*chat{waiting}) {
		c.add(b, stop("s"))
	}
	for _, c := range deleted {
		require.Equal(t, http.StatusNoContent, c.request(b, http.MethodDelete, "").StatusCode)
	}
	loseWrites()
	for _, h := range append(models, loss) {
		h.release()
	}

	require.Equal(t, mail, waiting.awaitRest(a).awaiting(), "Redis has lost the Stop.")
	waiting.add(a, approval(mail))
	for _, c := range slices.Concat(asking, queued, deleted, []*chat{waiting}) {
		assert.Equal(t, "stopped", c.awaitRest(a).states(), c.user)
		assert.Zero(t, c.counts()["ticket"]+c.counts()["mail"], c.user)
	}
	assert.Equal(t, "done", unstopped.awaitRest(a).states())
}
