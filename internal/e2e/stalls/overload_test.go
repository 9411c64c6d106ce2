//go:build soak

package stalls_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

func TestOverloadedPodCutsNoAnswer(t *testing.T) {
	const chats = 3000
	for _, locker := range []string{"redislock", "redsynclock"} {
		t.Run(locker, func(t *testing.T) {
			p := startProcess(t, locker, startServers(t, locker, directly), serveModel(t, 300, 30*time.Millisecond))
			p.send("chat", chats, 5*time.Second)
			results := p.wait()
			t.Log(results)
			assert.Equal(t, chats, results[served]+results["503 Service Unavailable"])
			p.assertNoOutage(t)
		})
	}
}
