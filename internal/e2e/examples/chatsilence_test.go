//go:build !premerge

package examples_test

import (
	"sync"
	"testing"
	"time"
)

// The browser client starts a second attempt after 20 seconds without a response, so the silence must be longer.
const silence = 30 * time.Second

// A silentChat is a tab whose message has reached the model, which has sent no token yet.
type silentChat struct {
	tab
	call modelCall
}

func (c silentChat) answer() {
	c.t.Helper()
	c.call.finish("one")
	c.endsWith("hi", "one")
}

func (c silentChat) stop() {
	c.t.Helper()
	c.doubleClick("#stop")
	c.endsWith("hi", "Stopped.")
}

func TestChatPagesOutlastASilentProvider(t *testing.T) {
	t.Parallel()

	// The cases wait concurrently, whatever the flag -parallel allows. They start one after another,
	// because browsers need much CPU time.
	var cases sync.WaitGroup
	var starting sync.Mutex
	defer cases.Wait()

	for name, c := range map[string]struct {
		path                   string
		earlyHeader            bool
		endSender, endReloaded func(silentChat)
	}{
		"page, early header":    {"/", true, silentChat.answer, silentChat.stop},
		"page, late header":     {"/", false, silentChat.stop, silentChat.answer},
		"useChat, early header": {"/usechat", true, silentChat.stop, silentChat.answer},
		"useChat, late header":  {"/usechat", false, silentChat.answer, silentChat.stop},
	} {
		cases.Go(func() {
			t.Run(name, func(t *testing.T) {
				starting.Lock()
				started := sync.OnceFunc(starting.Unlock)
				defer started()
				s, sender, reloaded := startSilentChats(t, c.path, c.earlyHeader)
				started()

				time.Sleep(silence)
				c.endSender(sender)
				c.endReloaded(reloaded)

				for _, chat := range []silentChat{sender, reloaded} {
					chat.hasText("#text", "a draft")
					chat.hasText("#status", "")
				}
				s.untilKeysHeld(0) // The Stop has ended the call of the model.
			})
		})
	}
}

// startSilentChats sends "hi" in two chats, reloads the second, and types a draft in both.
func startSilentChats(t *testing.T, path string, earlyHeader bool) (s *site, sender, reloaded silentChat) {
	var bundle []byte
	if path == "/usechat" {
		bundle = bundleUseChat(t)
	}
	s = startSite(t, path, bundle)
	s.earlyHeader.Store(earlyHeader)

	start := func(chat string) silentChat {
		b := s.open(chat)
		b.say("hi")
		return silentChat{b, s.nextCall()}
	}
	sender = start("1")
	reloaded = start("2")
	reload(s, reloaded.tab)

	for _, chat := range []silentChat{sender, reloaded} {
		chat.shows("hi")
		chat.typeOn("a draft")
	}
	return s, sender, reloaded
}
