//go:build soak

package agent_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

// This test is not parallel, because it measures a time under load.
func TestThousandChatsOfAKilledPodContinue(t *testing.T) {
	const chats = 1000
	s := newSiteOf(t, build(t))
	a := s.startPod()
	asked, continued := make(chan struct{}, chats), make(chan struct{}, chats)
	never := newHold(t)
	s.mock.on(func(r request) reaction {
		switch r.n {
		case 1:
			asked <- struct{}{}
			return reaction{wait: never.wait}
		case 2:
			continued <- struct{}{}
		}
		return reaction{}
	})

	for i := range chats {
		c := s.chat(fmt.Sprint("user", i))
		c.add(a, c.message("a", ""))
	}
	for range chats {
		receive(t, asked)
	}

	s.startPod()
	assert.Empty(t, continued)
	a.Kill()
	start := time.Now()
	for range chats {
		receive(t, continued)
	}
	t.Log("all chats had continued after", time.Since(start))
	s.awaitFinished()
	t.Log("all chats were finished after", time.Since(start))
	assert.Less(t, time.Since(start), 30*time.Second)
}
