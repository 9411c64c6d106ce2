//go:build soak

package examples_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

func TestServicesWaitForASilentModel(t *testing.T) {
	t.Parallel()
	const silence = 2 * time.Minute

	cases := map[string]func(*testing.T){}
	for _, service := range []string{"chat", "sockets"} {
		// The pings of an idle connection count too. The pauses end just before the services, and net/http by default, close it.
		for _, c := range []struct {
			protocol string
			idle     time.Duration
		}{{"http/1.1", 0}, {"h2", 35 * time.Second}, {"h2", 85 * time.Second}} {
			cases[fmt.Sprint(service, " on ", c.protocol, " after ", c.idle)] = func(t *testing.T) {
				chat := startTLSChat(t, service, c.protocol)
				time.Sleep(c.idle)

				chat.silence.Store(int64(silence))
				assert.True(t, chat.answers("hard", silence+time.Minute))
				assert.Len(t, chat.calls, 2)
			}
		}
	}
	runTogether(t, cases)
}
