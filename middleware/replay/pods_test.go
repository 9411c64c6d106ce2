//go:build full

package replay_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
)

// A pod is a process that runs internal/testkit/testpod.
type pod struct {
	*proctest.Process
	url string
}

const podTTL = time.Second

func startPod(t *testing.T, server *redistest.Server, flags ...string) *pod {
	t.Helper()
	bin := proctest.Build(t, "github.com/reqlock/reqlock/internal/testkit/testpod")
	args := append([]string{"-redis", server.Addr(), "-ttl", podTTL.String(), "-replay", "1m"}, flags...)
	p := &pod{Process: proctest.Start(t, exec.Command(bin, args...))}
	p.listening()
	return p
}

func (p *pod) listening() {
	_, addr, _ := strings.Cut(p.WaitFor("listening "), " ")
	p.url = "http://" + addr
}

// post sends a request with an Idempotency-Key. The handler runs for the duration work.
func (p *pod) post(ctx context.Context, name, key string, work time.Duration) answer {
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, fmt.Sprintf("%s/%s?work=%s", p.url, name, work), nil)
	if err != nil {
		return answer{sitetest.Answer{Err: err}}
	}
	r.Header.Set("Idempotency-Key", key)
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	return answer{sitetest.Read(client.Do(r))}
}

// runsOf returns how often the handler has run for an Idempotency-Key.
func runsOf(t *testing.T, server *redistest.Server, key string) int {
	t.Helper()
	n, err := server.Client().Get(t.Context(), "runs:"+key).Int()
	if !errors.Is(err, redis.Nil) {
		require.NoError(t, err)
	}
	return n
}

// postUntilFinal repeats a request until the response is not a retryable 409.
func (p *pod) postUntilFinal(t *testing.T, name, key string, work time.Duration) (a answer) {
	t.Helper()
	require.Eventually(t, func() bool {
		a = p.post(t.Context(), name, key, work)
		require.NoError(t, a.Err)
		return a.StatusCode != http.StatusConflict || a.Header.Get("X-Should-Retry") == "false"
	}, podTTL+patience, 20*time.Millisecond)
	return a
}

// If a process dies while its handler runs, retries are rejected until the record expires. With
// WithRepeatable, the handler runs again instead.
func TestKilledPodLeavesOutcomeUnknown(t *testing.T) {
	for _, flags := range [][]string{nil, {"-join"}, {"-repeatable"}, {"-repeatable", "-join"}} {
		t.Run(fmt.Sprint(flags), func(t *testing.T) {
			t.Parallel()
			server := redistest.Start(t)
			dies, other := startPod(t, server, flags...), startPod(t, server, flags...)

			go dies.post(t.Context(), "name", "k", time.Second)
			dies.WaitFor("start ")
			if len(flags) == 0 {
				requireDenied(t, other.post(t.Context(), "name", "k", time.Second), http.StatusConflict, middleware.InProgress, false)
			}

			dies.Kill()
			a := other.postUntilFinal(t, "name", "k", time.Second)
			if strings.Contains(fmt.Sprint(flags), "repeatable") {
				require.Equal(t, http.StatusOK, a.StatusCode, a.Text)
				require.Equal(t, 2, runsOf(t, server, "k"))
				require.True(t, other.post(t.Context(), "name", "k", time.Second).replayed())
				return
			}
			requireDenied(t, a, http.StatusConflict, middleware.OutcomeUnknown, true)

			dies.Restart()
			dies.listening()
			requireDenied(t, dies.post(t.Context(), "name", "k", time.Second), http.StatusConflict, middleware.OutcomeUnknown, true)
			require.Equal(t, 1, runsOf(t, server, "k"))
			require.Equal(t, http.StatusOK, dies.post(t.Context(), "name", "another", 0).StatusCode)
		})
	}
}

// A holder that was paused beyond its lease does not overwrite the next holder's record. If the
// handler is not repeatable, no newer record exists, and the holder records its response when it
// resumes.
func TestPausedHolderCannotOverwriteANewerRecord(t *testing.T) {
	const work = 2 * podTTL
	for _, repeatable := range []bool{false, true} {
		t.Run(fmt.Sprint("repeatable=", repeatable), func(t *testing.T) {
			t.Parallel()
			server := redistest.Start(t)
			flags := []string{"-deaf"}
			if repeatable {
				flags = append(flags, "-repeatable")
			}
			stopped, other := startPod(t, server, flags...), startPod(t, server, flags...)

			first := make(chan answer, 1)
			go func() { first <- stopped.post(t.Context(), "name", "k", work) }()
			line := stopped.WaitFor("start ")
			stopped.Pause()

			recorded := other.postUntilFinal(t, "name", "k", work)
			if repeatable {
				require.Equal(t, http.StatusOK, recorded.StatusCode, recorded.Text)
			} else {
				requireDenied(t, recorded, http.StatusConflict, middleware.OutcomeUnknown, true)
			}

			stopped.Resume()
			stopped.WaitFor("end ")
			late := <-first
			require.NoError(t, late.Err)
			require.Contains(t, line, strings.TrimSpace(late.Text), "the paused holder must send its own response")
			stopped.WaitFor("released ")

			want, runs := late.Text, 1
			if repeatable {
				want, runs = recorded.Text, 2
				require.NotEqual(t, late.Text, want)
			}
			for _, p := range []*pod{stopped, other} {
				a := p.post(t.Context(), "name", "k", work)
				require.NoError(t, a.Err)
				require.True(t, a.replayed(), a.Text)
				require.Equal(t, want, a.Text)
			}
			require.Equal(t, runs, runsOf(t, server, "k"))
		})
	}
}
