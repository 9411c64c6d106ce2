//go:build full && !premerge

package replay_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
)

// Fifty clients send identical requests to three processes, disconnect at random and retry, while
// one process is killed. The handler runs at most once. Each client receives either the same
// response or outcome_unknown.
func TestKeyedRequestsRunAtMostOnce(t *testing.T) {
	for _, flags := range [][]string{nil, {"-join"}} {
		t.Run(fmt.Sprint(flags), func(t *testing.T) {
			t.Parallel()
			server := redistest.Start(t)
			pods := []*pod{startPod(t, server, flags...), startPod(t, server, flags...), startPod(t, server, flags...)}

			seed := uint64(time.Now().UnixNano())
			t.Log("seed", seed)
			random := rand.New(rand.NewPCG(seed, 0))

			whole, unknown := 0, 0
			for round := range testkit.Size(4, 40) {
				key := fmt.Sprint("k", round)
				all, survived := runRound(t, pods, key, random, victims[round%len(victims)])
				served, rejected := tally(t, all)
				whole, unknown = whole+served, unknown+rejected
				if n := runsOf(t, server, key); n != 1 {
					require.Zero(t, n, "runs of %s", key) // The process was killed just before the handler ran.
					require.Zero(t, served)
				}
				if survived {
					require.Zero(t, rejected, "%s: the process that ran it is alive", key)
				}
			}

			t.Logf("%d complete responses, %d unknown outcomes", whole, unknown)
			require.NotZero(t, whole)
			require.NotZero(t, unknown)
		})
	}
}

// tally counts complete responses, which must be identical, and outcome_unknown rejections.
func tally(t *testing.T, answers []answer) (whole, unknown int) {
	t.Helper()
	var body string
	for _, a := range answers {
		if a.StatusCode == http.StatusOK {
			if whole++; body == "" {
				body = a.Text
			}
			require.Equal(t, body, a.Text, "responses for one Idempotency-Key differ")
			continue
		}

		requireDenied(t, a, http.StatusConflict, middleware.OutcomeUnknown, true)
		unknown++
	}
	return whole, unknown
}

// A victim is the pod that is killed.
type victim int

const (
	runner    victim = iota // the pod that runs the handler
	bystander               // another pod, after the handler has begun
	anyPod                  // a random pod at a random time
)

var victims = []victim{runner, bystander, anyPod}

// runRound sends the same request from fifty clients, kills a pod meanwhile, and returns each
// client's final response. survived reports whether another pod ran the handler to completion.
func runRound(t *testing.T, pods []*pod, key string, random *rand.Rand, killed victim) (answers []answer, survived bool) {
	const clients = 50
	work := 200 * time.Millisecond
	if killed == runner {
		work = time.Hour // Otherwise the handler could end before a busy machine gets to the kill.
	}

	answers = make([]answer, clients)
	before, begun := make([]int, len(pods)), make(map[*pod]int)
	for i, p := range pods {
		before[i] = ended(p)
		begun[p] = starts(p)
	}

	all := newFleet(pods)
	var requests sync.WaitGroup
	for i := range clients {
		own := rand.New(rand.NewPCG(random.Uint64(), 0))
		requests.Go(func() { answers[i] = all.retryUntilFinal(t, "name", key, work, own) })
	}

	dies := random.IntN(len(pods))
	if killed == anyPod {
		time.Sleep(time.Duration(random.IntN(300)) * time.Millisecond)
	} else {
		require.Eventually(t, func() bool {
			dies = slices.IndexFunc(pods, func(p *pod) bool { return starts(p) > begun[p] })
			return dies >= 0
		}, patience, time.Millisecond)
	}
	if killed == bystander {
		dies = (dies + 1) % len(pods)
	}

	pods[dies].Kill()
	requests.Wait()
	for i, p := range pods {
		survived = survived || i != dies && ended(p) > before[i]
	}

	pods[dies].Restart()
	pods[dies].listening()
	return answers, survived
}

// starts counts the handlers that have begun.
func starts(p *pod) int { return strings.Count(p.Output(), "start fence=") }

// ended counts the handlers that finished while their lease was valid.
func ended(p *pod) (n int) {
	out := p.Output()
	for line := range strings.Lines(out) {
		if rest, is := strings.CutPrefix(line, "end "); is {
			fence, _, _ := strings.Cut(rest, " ")
			n += strings.Count(out, "released "+fence+" err=<nil>\n")
		}
	}
	return n
}

// A fleet holds the URLs of the pods, including dead pods.
type fleet struct {
	mu   sync.Mutex
	urls []string
}

func newFleet(pods []*pod) *fleet {
	f := &fleet{urls: make([]string, len(pods))}
	for i, p := range pods {
		f.set(i, p.url)
	}
	return f
}

func (f *fleet) set(i int, url string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.urls[i] = url
}

func (f *fleet) any(random *rand.Rand) *pod {
	f.mu.Lock()
	defer f.mu.Unlock()
	return &pod{url: f.urls[random.IntN(len(f.urls))]}
}

// retryUntilFinal sends a request to random pods until it receives a final response. It
// disconnects some attempts at random.
func (f *fleet) retryUntilFinal(t *testing.T, name, key string, work time.Duration, random *rand.Rand) answer {
	for end := time.Now().Add(podTTL + 2*patience); time.Now().Before(end); {
		ctx, disconnect := context.WithCancel(t.Context())
		if random.IntN(2) == 0 {
			time.AfterFunc(time.Duration(random.IntN(300))*time.Millisecond, disconnect)
		}
		a := f.any(random).post(ctx, name, key, work)
		disconnect()

		if a.Err == nil && (a.StatusCode != http.StatusConflict || a.Header.Get("X-Should-Retry") == "false") {
			return a
		}
		time.Sleep(time.Duration(random.IntN(50)) * time.Millisecond) // client back-off
	}
	t.Error("a client received no final response")
	return answer{sitetest.Answer{Response: new(http.Response)}}
}

// The pods are replaced one by one under load, and no request runs twice. With SIGTERM, the pods
// finish their handlers, even for disconnected clients, so every client receives a response.
func TestRollingRestart(t *testing.T) {
	for _, stop := range []string{"SIGTERM", "SIGKILL"} {
		for _, flags := range [][]string{nil, {"-join"}} {
			t.Run(fmt.Sprint(stop, flags), func(t *testing.T) {
				t.Parallel()
				server := redistest.Start(t)
				pods := []*pod{startPod(t, server, flags...), startPod(t, server, flags...), startPod(t, server, flags...)}

				seed := uint64(time.Now().UnixNano())
				t.Log("seed", seed)
				random := rand.New(rand.NewPCG(seed, 0))

				all, replaced := newFleet(pods), make(chan struct{})
				const users, duplicates = 6, 3
				answers := make([]map[string][]answer, users) // by key
				var senders sync.WaitGroup
				for u := range users {
					own := rand.New(rand.NewPCG(random.Uint64(), 0))
					senders.Go(func() { answers[u] = all.sendUntil(t, fmt.Sprint("user", u), duplicates, own, replaced) })
				}

				for i, p := range pods {
					p.WaitFor("start ")
					if stop == "SIGTERM" {
						p.Terminate()
						require.Zero(t, p.ExitCode())
					} else {
						p.Kill()
					}
					p.Restart()
					p.listening()
					all.set(i, p.url)
				}

				for _, p := range pods {
					p.WaitFor("start ") // the new ones, too
				}
				close(replaced)
				senders.Wait()

				keys, whole, unknown := 0, 0, 0
				for _, of := range answers {
					for key, got := range of {
						served, rejected := tally(t, got)
						if n := runsOf(t, server, key); n != 1 {
							require.Zero(t, n, "runs of %s", key) // The process was killed just before the handler ran.
							require.Zero(t, served)
						}
						keys, whole, unknown = keys+1, whole+served, unknown+rejected
					}
				}

				t.Logf("%d Idempotency-Keys, %d complete responses, %d unknown outcomes", keys, whole, unknown)
				require.NotZero(t, whole)
				if stop == "SIGTERM" {
					require.Zero(t, unknown)
				}
			})
		}
	}
}

// sendUntil sends batches of identical concurrent requests until end is closed. Each batch has a
// new Idempotency-Key.
func (f *fleet) sendUntil(t *testing.T, name string, duplicates int, random *rand.Rand, end <-chan struct{}) map[string][]answer {
	all := make(map[string][]answer)
	for n := 0; ; n++ {
		select {
		case <-end:
			return all
		default:
		}

		key, answers := fmt.Sprint(name, "-", n), make([]answer, duplicates)
		var requests sync.WaitGroup
		for i := range answers {
			own := rand.New(rand.NewPCG(random.Uint64(), 0))
			requests.Go(func() { answers[i] = f.retryUntilFinal(t, name, key, 100*time.Millisecond, own) })
		}
		requests.Wait()
		all[key] = answers
	}
}
