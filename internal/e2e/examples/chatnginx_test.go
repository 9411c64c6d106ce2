//go:build !premerge

package examples_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"
)

func TestChatPagesBehindNginx(t *testing.T) {
	const failed = "The answer failed. Please try again."
	onBothPages(t, map[string]scenario{
		"a pod is killed during an answer": func(t *testing.T, s *site, b tab) {
			b.until(`!isSecureContext`)
			begin(s, b)
			s.pods[0].Kill()
			b.endsWith("hi", "one ", failed)
			b.hasText("#text", "hi")
			b.screenshot()

			b.do(chromedp.Reload())
			b.endsWith("hi", noAnswer)
			b.hasText("#text", "hi")

			b.say("again")
			call := s.nextCall()
			require.Equal(t, `["hi\n\nagain"]`, call.prompt)
			call.finish("two")
			b.endsWith("hi", "again", "two")
		},
		"a pod is killed before the first word": func(t *testing.T, s *site, b tab) {
			b.say("hi")
			s.nextCall()
			s.pods[0].Kill()
			b.hasText("#status", "Waiting for the server…")
			b.hasText("#error", failed)
			b.hasText("#text", "hi")
			require.Empty(t, s.calls, "a retry has called the model")

			b.doubleClick("#send")
			s.nextCall().finish("one")
			b.endsWith("hi", "one")
		},
		// After the second step, nginx avoids both pods for some seconds, and responds with 502.
		"a rolling deploy": func(t *testing.T, s *site, b tab) {
			call := begin(s, b)
			s.pods[0].Terminate()
			s.until(func() bool { return !s.pods[0].accepts() })
			call.finish("two")
			b.endsWith("hi", "one two")

			transcript := []string{"hi", "one two"}
			for i, p := range s.pods {
				if i > 0 {
					p.Terminate()
				}
				require.Zero(t, p.ExitCode())

				question, answer := fmt.Sprint("question ", i), fmt.Sprint("answer ", i)
				b.say(question)
				s.nextCall().finish(answer)
				transcript = append(transcript, question, answer)
				b.endsWith(transcript...)

				p.Restart()
				s.until(p.accepts)
			}
		},
	}, func(s *site) {
		reactPage := fmt.Sprintf(`location ~ ^/(usechat|app\.js)$ { proxy_pass %s; }`, s.proxy.URL)
		s.page = startNginx(s.t, s.pods[:], reactPage) + strings.TrimPrefix(s.page, s.proxy.URL)
	})
}
