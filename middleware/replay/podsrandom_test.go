//go:build full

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

// Fifty equal requests over three pods, whose clients hang up at random and come again,
// while a pod is killed: what they are for happens once, or they are told that nobody knows
// whether it has. Those that get an answer get the same one.
func TestKeyedRequestsHappenOnce(t *testing.T) {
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
				all, lives := crowd(t, pods, key, random, victims[round%len(victims)])
				served, told := tally(t, all)
				whole, unknown = whole+served, unknown+told
				if n := runsOf(t, server, key); n != 1 {
					require.Zero(t, n, "runs of %s", key) // killed when it was about to run
					require.Zero(t, served)
				}
				if lives {
					require.Zero(t, told, "%s: the process that ran it is alive", key)
				}
			}
			t.Logf("%d whole answers, %d times nobody knew", whole, unknown)
			require.NotZero(t, whole)
			require.NotZero(t, unknown)
		})
	}
}

// tally counts those that have a response, which is the same one, and those that are told
// that nobody knows.
func tally(t *testing.T, answers []answer) (whole, unknown int) {
	t.Helper()
	var body string
	for _, a := range answers {
		if a.StatusCode == http.StatusOK {
			if whole++; body == "" {
				body = a.Text
			}
			require.Equal(t, body, a.Text, "answers of a key differ")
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
	runner    victim = iota // runs the handler
	bystander               // does not, while another one does
	anyPod                  // may do, at any moment
)

var victims = []victim{runner, bystander, anyPod}

// crowd has fifty clients ask for the same until each has an answer, and returns those. A pod
// is killed meanwhile. lives says that another one has run it, to its end.
func crowd(t *testing.T, pods []*pod, key string, random *rand.Rand, killed victim) (answers []answer, lives bool) {
	const clients, work = 50, 200 * time.Millisecond
	answers = make([]answer, clients)
	before, begun := make([]int, len(pods)), starts(pods)
	for i, p := range pods {
		before[i] = ended(p)
	}
	all := newFleet(pods)
	var asked sync.WaitGroup
	for i := range clients {
		own := rand.New(rand.NewPCG(random.Uint64(), 0))
		asked.Go(func() { answers[i] = all.insist(t, "name", key, work, own) })
	}
	dies := random.IntN(len(pods))
	if killed == anyPod {
		time.Sleep(time.Duration(random.IntN(300)) * time.Millisecond)
	} else {
		require.Eventually(t, func() bool {
			dies = slices.IndexFunc(pods, func(p *pod) bool { return starts(pods) > begun && running(p) })
			return dies >= 0
		}, patience, time.Millisecond)
	}
	if killed == bystander {
		dies = (dies + 1) % len(pods)
	}
	pods[dies].Kill()
	asked.Wait()
	for i, p := range pods {
		lives = lives || i != dies && ended(p) > before[i]
	}
	pods[dies].Restart()
	pods[dies].listening()
	return answers, lives
}

// starts counts the handlers that have begun.
func starts(pods []*pod) (n int) {
	for _, p := range pods {
		n += strings.Count(p.Output(), "start fence=")
	}
	return n
}

// running says whether one has not ended since the pod was started.
func running(p *pod) bool {
	out := p.Output()
	out = out[max(0, strings.LastIndex(out, "listening ")):]
	return strings.LastIndex(out, "start fence=") > max(strings.LastIndex(out, "end fence="), strings.LastIndex(out, "cut fence="))
}

// ended counts the handlers that have come to their end under their lease.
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

// A fleet is where clients find pods, also one that is dead.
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

// insist asks any of the pods until one has an answer. The client may hang up, and comes
// again.
func (f *fleet) insist(t *testing.T, name, key string, work time.Duration, random *rand.Rand) answer {
	for end := time.Now().Add(podTTL + 2*patience); time.Now().Before(end); {
		ctx, hangUp := context.WithCancel(t.Context())
		if random.IntN(2) == 0 {
			time.AfterFunc(time.Duration(random.IntN(300))*time.Millisecond, hangUp)
		}
		a := f.any(random).post(ctx, name, key, work)
		hangUp()
		if a.Err == nil && (a.StatusCode != http.StatusConflict || a.Header.Get("X-Should-Retry") == "false") {
			return a
		}
		time.Sleep(time.Duration(random.IntN(50)) * time.Millisecond) // as clients do
	}
	t.Error("a client has no answer")
	return answer{sitetest.Answer{Response: new(http.Response)}}
}
